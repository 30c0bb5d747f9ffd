"""What the client, the command line and the node all need to agree on."""
