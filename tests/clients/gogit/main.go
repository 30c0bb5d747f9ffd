// go-git, the library that Flux and many others use, as a command line in git's own words.
//
//	gogit clone [--depth N] URL DIRECTORY
//	gogit fetch origin
//	gogit push origin REFSPEC...
//	gogit --progress ...
//
// go-git asks for a side band in a push only if its caller wants the server's progress.
// The credential stands in the URL; for SSH it is the key in the file QUOREPO_KEY.
package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"os"

	"github.com/go-git/go-git/v5"
	"github.com/go-git/go-git/v5/config"
	"github.com/go-git/go-git/v5/plumbing/transport"
	"github.com/go-git/go-git/v5/plumbing/transport/ssh"
	crypto "golang.org/x/crypto/ssh"
)

var progress io.Writer

func main() {
	wantsProgress := flag.Bool("progress", false, "show the server's messages")
	flag.Parse()
	if *wantsProgress {
		progress = os.Stderr
	}
	err := run(flag.Arg(0), flag.Args()[1:])
	if err != nil && !errors.Is(err, git.NoErrAlreadyUpToDate) {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(command string, arguments []string) error {
	auth, err := credential()
	if err != nil {
		return err
	}
	if command == "clone" {
		return clone(auth, arguments)
	}
	repository, err := git.PlainOpen(".")
	if err != nil {
		return err
	}
	switch command {
	case "fetch":
		return repository.Fetch(&git.FetchOptions{RemoteName: arguments[0], Auth: auth, Progress: progress})
	case "push":
		options := &git.PushOptions{RemoteName: arguments[0], Auth: auth, Progress: progress}
		for _, specification := range arguments[1:] {
			options.RefSpecs = append(options.RefSpecs, config.RefSpec(specification))
		}
		return repository.Push(options)
	}
	return fmt.Errorf("unknown command %q", command)
}

func credential() (transport.AuthMethod, error) {
	file := os.Getenv("QUOREPO_KEY")
	if file == "" {
		return nil, nil
	}
	key, err := ssh.NewPublicKeysFromFile("git", file, "")
	if err == nil {
		key.HostKeyCallback = crypto.InsecureIgnoreHostKey()
	}
	return key, err
}

func clone(auth transport.AuthMethod, arguments []string) error {
	flags := flag.NewFlagSet("clone", flag.ExitOnError)
	depth := flags.Int("depth", 0, "how many commits")
	if err := flags.Parse(arguments); err != nil {
		return err
	}
	options := &git.CloneOptions{URL: flags.Arg(0), Auth: auth, Progress: progress, Depth: *depth}
	_, err := git.PlainClone(flags.Arg(1), false, options)
	return err
}
