"""git's wire protocol: parsers and encoders, without sockets."""
