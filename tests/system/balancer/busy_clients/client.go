// Commits, reads and watches until the file `stop` exists. See ../test_running_clients.py.
// bearer, must, retry and isDefinite come from deploy/examples/connectgo/main.go.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"connectrpc.com/connect"
	v1 "example.com/app/quorepo/v1"
	api "example.com/app/quorepo/v1/quorepov1connect"
	"github.com/google/uuid"
)

func watch(events api.EventServiceClient, path string) {
	for cursor := []byte(nil); ; time.Sleep(500 * time.Millisecond) {
		stream, err := events.Watch(context.Background(), &v1.WatchRequest{Repository: path, Cursor: cursor, FromBeginning: cursor == nil})
		if err == nil {
			for stream.Receive() {
				cursor = stream.Msg().Cursor
				for _, change := range stream.Msg().GetEvent().GetRefChanges() {
					fmt.Println("saw", change.NewOid)
				}
			}
			err = stream.Err()
			stream.Close()
		}
		if isDefinite(err) {
			log.Fatal(err)
		}
	}
}

func main() {
	url, path, web := os.Args[1], os.Args[2], bearer(os.Getenv("QUOREPO_TOKEN"))
	var options []connect.ClientOption
	if strings.HasSuffix(url, ":7421") {
		options = append(options, connect.WithGRPC())
	}
	go watch(api.NewEventServiceClient(web, url, options...), path)
	for _, err := os.Stat("stop"); err != nil; _, err = os.Stat("stop") {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		id := must(uuid.NewV7()).String()
		fmt.Println("wrote", must(retry(ctx, func(ctx context.Context) (*v1.CommitFilesResponse, error) {
			stream, err := api.NewOperationServiceClient(web, url, options...).CommitFiles(ctx)
			if err != nil {
				return nil, err
			}
			// CloseAndReceive reports a failed Send.
			stream.Send(&v1.CommitFilesRequest{Part: &v1.CommitFilesRequest_Header_{Header: &v1.CommitFilesRequest_Header{
				RequestId: id, Repository: path, Branch: []byte("main"), Message: []byte("m"),
				Author:  &v1.Signature{Name: []byte("Ada"), Email: []byte("ada@example.com")},
				Actions: []*v1.CommitFilesRequest_Action{{Kind: v1.CommitFilesRequest_KIND_CREATE, Path: []byte(id)}},
			}}})
			return stream.CloseAndReceive()
		})).CommitOid)
		fmt.Println("read", must(retry(ctx, func(ctx context.Context) (*v1.GetRefResponse, error) {
			return api.NewRefServiceClient(web, url, options...).GetRef(ctx, &v1.GetRefRequest{Repository: path, Name: []byte("refs/heads/main")})
		})).Ref.Oid)
		cancel()
		time.Sleep(500 * time.Millisecond)
	}
	fmt.Println("done")
	select {}
}
