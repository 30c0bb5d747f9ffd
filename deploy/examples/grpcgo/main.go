// Creates a repository for each line of its input, over gRPC, and leaves a silent node within 15 s.
// Run generate.sh in a new folder, and copy this file there. `go run .` needs QUOREPO_TOKEN,
// QUOREPO_CA_FILE, and each node's HOST:PORT in QUOREPO_ENDPOINT, separated by commas.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strings"
	"time"

	v1 "example.com/app/quorepo/v1"
	"github.com/google/uuid"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	_ "google.golang.org/grpc/health" // enables healthCheckConfig
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func connect() (*grpc.ClientConn, error) {
	var addresses []resolver.Address
	for _, node := range strings.Split(os.Getenv("QUOREPO_ENDPOINT"), ",") {
		addresses = append(addresses, resolver.Address{Addr: node, ServerName: node})
	}
	nodes := manual.NewBuilderWithScheme("nodes")
	nodes.InitialState(resolver.State{Addresses: addresses})
	return grpc.NewClient("nodes:///quorepo", grpc.WithResolvers(nodes), grpc.WithNoProxy(),
		grpc.WithTransportCredentials(must(credentials.NewClientTLSFromFile(os.Getenv("QUOREPO_CA_FILE"), ""))),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 3 * time.Second}),
		grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}], "healthCheckConfig": {"serviceName": "readiness"}}`))
}

// retry sends the same request until a node gives a definite answer, or a minute has passed.
func retry[In, Out any](call func(context.Context, In, ...grpc.CallOption) (Out, error), request In) (Out, error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+os.Getenv("QUOREPO_TOKEN"))
	for {
		response, err := call(ctx, request)
		if err == nil || ctx.Err() != nil || isDefinite(err) {
			return response, err
		}
		log.Print("retrying: ", err)
		time.Sleep(250*time.Millisecond + rand.N(500*time.Millisecond))
	}
}

func isDefinite(err error) bool {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			return info.Reason != "UNAVAILABLE" && info.Metadata["conclusion"] != "unknown"
		}
	}
	return false
}

func main() {
	repositories := v1.NewRepositoryServiceClient(must(connect()))
	paths := bufio.NewScanner(os.Stdin)
	for paths.Scan() {
		// The id makes retries safe. Without it, a write whose response was lost would run again.
		request := &v1.CreateRepositoryRequest{Path: paths.Text(), RequestId: must(uuid.NewV7()).String()}
		fmt.Println(must(retry(repositories.CreateRepository, request)).Repository.Path)
	}
	must(paths, paths.Err())
}
