#!/bin/sh
# Generates the client for main.go in the current folder. SOURCE is a checkout of quorepo.
set -eu
go mod init example.com/app
go get -tool google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12 google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
go get github.com/google/uuid@v1.6.0 google.golang.org/grpc@v1.86.0
mkdir -p proto/quorepo && cp -r "$SOURCE/protos/quorepo/v1" proto/quorepo
buf generate proto --template '{"version": "v2",
  "managed": {"enabled": true, "override": [{"file_option": "go_package_prefix", "value": "example.com/app"}]},
  "plugins": [{"local": ["go", "tool", "protoc-gen-go"], "out": ".", "opt": "paths=source_relative"},
    {"local": ["go", "tool", "protoc-gen-go-grpc"], "out": ".", "opt": "paths=source_relative"}]}'
