"""Lists the files of a tree, and applies their `.gitattributes`."""
