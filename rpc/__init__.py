"""The programs: the edge, the processes of a node, the command line and the client."""
