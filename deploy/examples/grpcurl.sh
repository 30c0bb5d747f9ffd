#!/bin/bash
# Calls a local node without TLS. Run it in a checkout, after
#   go install github.com/fullstorydev/grpcurl/cmd/grpcurl@v1.9.4
# A comment in JSON shows a part of the response.
set -euo pipefail
export QUOREPO_TOKEN=${QUOREPO_TOKEN:?a token of the node}
call() { grpcurl -plaintext -H "authorization: Bearer $QUOREPO_TOKEN" "$@"; }
b64() { printf %s "$1" | base64 -w0; }

# Create a repository.
call -d '{"path": "shell/app", "default_branch": "'$(b64 main)'"}' 127.0.0.1:7421 \
    quorepo.v1.RepositoryService/CreateRepository

# Commit a file. Names, paths, messages and content are base64.
digest=$(printf 'hello\n' | openssl dgst -sha256 -binary | base64 -w0)
call -d @ 127.0.0.1:7421 quorepo.v1.OperationService/CommitFiles <<EOF
{"header": {"repository": "shell/app", "branch": "$(b64 main)", "message": "$(b64 First)",
            "author": {"name": "$(b64 Ada)", "email": "$(b64 ada@example.org)"}}}
{"action": {"kind": "KIND_CREATE", "path": "$(b64 README)", "content": "$(printf 'hello\n' | base64 -w0)"}}
{"sha256": "$digest"}
EOF
# {"commit_oid": "…", "tree_oid": "7d4a466af82cd6857c85c0296d5c23fc68cba887", "branch_created": true}

# Read the file back.
call -d '{"repository": "shell/app", "commit": "'$(b64 main)'", "path": "'$(b64 README)'", "data_bytes_max": 1000}' \
    127.0.0.1:7421 quorepo.v1.CommitService/GetTreeEntry
# {"entry": {"path": "UkVBRE1F", "mode": 33188, "type": "OBJECT_TYPE_BLOB"}, "size": "6", "data": "aGVsbG8K"}

# A node has reflection only without TLS. Its health check needs no token.
grpcurl -plaintext 127.0.0.1:7421 list | grep quorepo.v1.CommitService
grpcurl -plaintext 127.0.0.1:7421 describe quorepo.v1.GetCommitRequest
grpcurl -plaintext -d '{"service": "readiness"}' 127.0.0.1:7421 grpc.health.v1.Health/Check

# With TLS, replace -plaintext with -cacert ca.pem, and pass the protos.
call -import-path protos -proto quorepo/v1/repository.proto 127.0.0.1:7421 quorepo.v1.RepositoryService/ListRepositories

# The exit code is 64 plus the gRPC code, and -format-error shows the details.
call -format-error -d '{"repository": "shell/app", "name": "'$(b64 refs/heads/none)'"}' \
    127.0.0.1:7421 quorepo.v1.RefService/GetRef 2>&1 || test $? -eq 69
# {"code": 5, "message": "…does not exist…", "details": [{"reason": "NOT_FOUND", "domain": "quorepo", "metadata": {"conclusion": "rejected"}}]}

# `quorepo api` takes names as text.
quorepo api GetCommit '{"repository": "shell/app", "commit": "main"}'
# {"commit": {"author": {"name": "Ada"}, "message": "First\n"}}
