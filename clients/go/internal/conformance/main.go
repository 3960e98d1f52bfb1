// Command conformance is what the suites in clients/conformance run: "conformance driver" for the calls suite, and
// "conformance orders" for the http suite.
package main

import (
	"log"
	"os"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

func main() {
	modes := map[string]func(*claimlock.Client) error{"driver": runDriver, "orders": serveOrders}
	if len(os.Args) != 2 || modes[os.Args[1]] == nil {
		log.Fatal("usage: conformance driver|orders")
	}
	client, err := claimlock.FromEnv(claimlock.Config{})
	if err != nil {
		log.Print(err)
		os.Exit(2)
	}
	if err := modes[os.Args[1]](client); err != nil {
		log.Fatal(err)
	}
}
