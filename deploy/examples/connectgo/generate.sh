#!/bin/sh
# Generates the client for main.go in the current folder. SOURCE is a checkout of quorepo.
set -eu
go mod init example.com/app
go get -tool google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12 connectrpc.com/connect/cmd/protoc-gen-connect-go@v1.21.1
go get github.com/google/uuid@v1.6.0 google.golang.org/genproto/googleapis/rpc@v0.0.0-20261221170044-6871568f69e5
mkdir -p proto/quorepo && cp -r "$SOURCE/protos/quorepo/v1" proto/quorepo
buf generate proto --template '{"version": "v2",
  "managed": {"enabled": true, "override": [{"file_option": "go_package_prefix", "value": "example.com/app"}]},
  "plugins": [{"local": ["go", "tool", "protoc-gen-go"], "out": ".", "opt": "paths=source_relative"},
    {"local": ["go", "tool", "protoc-gen-connect-go"], "out": ".", "opt": "paths=source_relative,simple"}]}'
