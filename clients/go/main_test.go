package claimlock_test

import (
	"cmp"
	"context"
	"log"
	"os"
	"path"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/internal/testserver"
)

var endpoint string

func TestMain(m *testing.M) {
	server, err := testserver.Start()
	if err != nil {
		log.Fatal(err)
	}
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "CLAIMLOCK_") && name != "CLAIMLOCK_BIN" {
			os.Unsetenv(name)
		}
	}
	endpoint = server.Endpoint
	os.Setenv("CLAIMLOCK_ENDPOINT", endpoint) // For the examples.
	code := m.Run()
	server.Stop()
	if code != 0 {
		log.Print(server.Log())
	}
	if err := goleak.Find(); err != nil && code == 0 {
		log.Fatal(err)
	}
	os.Exit(code)
}

func newClient(t *testing.T, config claimlock.Config) *claimlock.Client {
	t.Helper()
	config.Endpoint = cmp.Or(config.Endpoint, endpoint)
	client, err := claimlock.New(config)
	must(t, err)
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// withHook returns a config that calls hook with the name of each RPC. An error replaces a unary RPC.
func withHook(hook func(ctx context.Context, method string) error) claimlock.Config {
	var mu sync.Mutex
	call := func(ctx context.Context, method string) error {
		mu.Lock()
		defer mu.Unlock()
		return hook(ctx, path.Base(method))
	}
	unary := func(ctx context.Context, method string, in, out any, cc *grpc.ClientConn, next grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		if err := call(ctx, method); err != nil {
			return err
		}
		return next(ctx, method, in, out, cc, opts...)
	}
	stream := func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, next grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
		_ = call(ctx, method)
		return next(ctx, desc, cc, method, opts...)
	}
	return claimlock.Config{DialOptions: []grpc.DialOption{grpc.WithUnaryInterceptor(unary), grpc.WithStreamInterceptor(stream)}}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func eventually[T comparable](t *testing.T, what string, want T, read func() T) {
	t.Helper()
	deadline := time.Now().Add(20 * time.Second)
	for got := read(); got != want; got = read() {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting for %s: last saw %v, want %v", what, got, want)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func panics(f func()) (panicked bool) {
	defer func() { panicked = recover() != nil }()
	f()
	return false
}
