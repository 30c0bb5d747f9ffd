// Parses one webhook request as Argo CD does, and prints what the library made of it.
// Arguments: the secret, then the headers as NAME=VALUE. The body is on stdin.
package main

import (
	"encoding/json"
	"log"
	"net/http/httptest"
	"os"
	"strings"

	"github.com/go-playground/webhooks/v6/github"
)

func main() {
	hook, err := github.New(github.Options.Secret(os.Args[1]))
	if err != nil {
		log.Fatal(err)
	}
	request := httptest.NewRequest("POST", "/", os.Stdin)
	for _, header := range os.Args[2:] {
		name, value, _ := strings.Cut(header, "=")
		request.Header.Set(name, value)
	}
	payload, err := hook.Parse(request, github.PushEvent, github.PingEvent, github.RepositoryEvent)
	if err != nil {
		log.Fatal(err)
	}
	if err := json.NewEncoder(os.Stdout).Encode(payload); err != nil {
		log.Fatal(err)
	}
}
