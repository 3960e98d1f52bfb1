// Package claimlocktest starts throwaway servers for an application's tests. It runs the binary that CLAIMLOCK_BIN
// names, or claimlock from PATH, which needs redis-server or valkey-server.
package claimlocktest

import (
	"testing"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/internal/testserver"
)

// Start starts an empty server that stops when the test ends, and returns its endpoint. Flags go to claimlock serve.
func Start(t testing.TB, flags ...string) string {
	t.Helper()
	return testserver.New(t, flags...).Endpoint
}

// NewClient calls [Start], and returns a client that is closed when the test ends.
func NewClient(t testing.TB, flags ...string) *claimlock.Client {
	t.Helper()
	client, err := claimlock.New(claimlock.Config{Endpoint: Start(t, flags...), Tenant: claimlock.EmptyTenant})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	return client
}
