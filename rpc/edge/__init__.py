"""The edge: the process of a node that serves git over HTTP and SSH, and the gRPC API."""
