"""The formats and rules that the client, the command line and the node share."""
