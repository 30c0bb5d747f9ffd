// Command backend serves the repositories of a folder by git http-backend, on a port of loopback
// that it prints. It costs far less than git does, so git is what a load measures.
//
//	backend /usr/lib/git-core/git-http-backend FOLDER CONFIG_FILE
package main

import (
	"fmt"
	"log"
	"net"
	"net/http"
	"net/http/cgi"
	"os"
)

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: backend GIT_HTTP_BACKEND FOLDER CONFIG_FILE")
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(listener.Addr())
	log.Fatal(http.Serve(listener, &cgi.Handler{Path: os.Args[1], Env: []string{
		"GIT_PROJECT_ROOT=" + os.Args[2], "GIT_HTTP_EXPORT_ALL=1",
		"GIT_CONFIG_GLOBAL=" + os.Args[3], "GIT_CONFIG_NOSYSTEM=1",
	}}))
}
