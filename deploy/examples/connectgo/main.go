// Commits and reads a file with connect-go. Run generate.sh in a new folder, and copy this file there.
// `go run .` needs QUOREPO_TOKEN, and the comma-separated HTTP URLs of two nodes in NODES.
// It prints the lines of output.txt.
package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"net/http"
	"os"
	"strings"
	"time"

	"connectrpc.com/connect"
	v1 "example.com/app/quorepo/v1"
	api "example.com/app/quorepo/v1/quorepov1connect"
	"github.com/google/uuid"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
)

const repository = "team/go"

// bearer adds the token to each request.
type bearer string

func (token bearer) Do(request *http.Request) (*http.Response, error) {
	request.Header.Set("Authorization", "Bearer "+string(token))
	return http.DefaultClient.Do(request)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// retry repeats a call until it gets a definite answer, or ctx ends. A write must keep its request id.
func retry[T any](ctx context.Context, call func(context.Context) (T, error)) (T, error) {
	for {
		attempt, cancel := context.WithTimeout(ctx, 10*time.Second)
		value, err := call(attempt)
		cancel()
		if err == nil || ctx.Err() != nil || isDefinite(err) {
			return value, err
		}
		time.Sleep(250*time.Millisecond + rand.N(500*time.Millisecond))
	}
}

// isDefinite reports whether a node has answered with an error that a retry would not change.
func isDefinite(err error) bool {
	if refusal := new(connect.Error); errors.As(err, &refusal) {
		for _, detail := range refusal.Details() {
			value, _ := detail.Value()
			if info, ok := value.(*errdetails.ErrorInfo); ok {
				return info.Reason != "UNAVAILABLE" && info.Metadata["conclusion"] != "unknown"
			}
		}
	}
	return false
}

// commit sends a client stream: the header, the actions, and the digest of their content.
func commit(ctx context.Context, client api.OperationServiceClient, id string) (*v1.CommitFilesResponse, error) {
	header := &v1.CommitFilesRequest_Header{
		RequestId: id, Repository: repository, Branch: []byte("main"), Message: []byte("Greet"),
		Author: &v1.Signature{Name: []byte("Ada"), Email: []byte("ada@example.com")},
	}
	file := &v1.CommitFilesRequest_Action{Kind: v1.CommitFilesRequest_KIND_CREATE, Path: []byte("grüße.txt"), Content: []byte("hello")}
	digest := sha256.Sum256(file.Content)
	stream, err := client.CommitFiles(ctx)
	if err != nil {
		return nil, err
	}
	for _, message := range []*v1.CommitFilesRequest{
		{Part: &v1.CommitFilesRequest_Header_{Header: header}},
		{Part: &v1.CommitFilesRequest_Action_{Action: file}},
		{Part: &v1.CommitFilesRequest_Sha256{Sha256: digest[:]}},
	} {
		if stream.Send(message) != nil {
			break // CloseAndReceive tells why
		}
	}
	return stream.CloseAndReceive()
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	web, nodes := bearer(os.Getenv("QUOREPO_TOKEN")), strings.Split(os.Getenv("NODES"), ",")
	must(api.NewRepositoryServiceClient(web, nodes[0]).CreateRepository(ctx, &v1.CreateRepositoryRequest{Path: repository}))

	// A retry with the same request id gets the original response, on any node.
	id := must(uuid.NewV7()).String()
	first := must(retry(ctx, func(ctx context.Context) (*v1.CommitFilesResponse, error) {
		return commit(ctx, api.NewOperationServiceClient(web, nodes[0]), id)
	}))
	repeat := must(commit(ctx, api.NewOperationServiceClient(web, nodes[1]), id))
	fmt.Println("one commit:", first.CommitOid == repeat.CommitOid)

	// A read, in JSON.
	commits := api.NewCommitServiceClient(web, nodes[1], connect.WithProtoJSON())
	entry := must(commits.GetTreeEntry(ctx, &v1.GetTreeEntryRequest{Repository: repository, Commit: []byte("main"), Path: []byte("grüße.txt")})).Entry

	// A server stream is complete only if Err is nil.
	blob := must(api.NewBlobServiceClient(web, nodes[1]).ReadBlob(ctx, &v1.ReadBlobRequest{Repository: repository, Oid: entry.Oid}))
	defer blob.Close()
	var content []byte
	for blob.Receive() {
		content = append(content, blob.Msg().GetChunk()...)
	}
	fmt.Printf("%s %s\n", entry.Path, must(content, blob.Err()))

	// An error and its details: this update expects that the branch does not exist.
	update := &v1.RefUpdate{Name: []byte("refs/heads/main"), NewOid: first.CommitOid, Expectation: &v1.RefUpdate_ExpectedOldOid{}}
	_, err := api.NewRefServiceClient(web, nodes[0]).UpdateRefs(ctx, &v1.UpdateRefsRequest{Repository: repository, Updates: []*v1.RefUpdate{update}})
	if refusal := new(connect.Error); errors.As(err, &refusal) {
		for _, detail := range refusal.Details() {
			value, _ := detail.Value() // nil for a type that this program lacks
			switch value := value.(type) {
			case *errdetails.ErrorInfo:
				fmt.Println(refusal.Code(), value.Reason, value.Metadata["conclusion"])
			case *v1.ReferenceMismatch:
				fmt.Printf("%s has moved\n", value.Mismatches[0].Name)
			}
		}
	}
}
