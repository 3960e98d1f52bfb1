package claimlock_test

import (
	"context"
	"crypto/rand"
	"errors"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/internal/testserver"
)

func TestFromEnvValidatesSettings(t *testing.T) {
	for _, test := range []struct{ variables, want string }{
		{"ENDPOINT=http://127.0.0.1:1/,http://[::1]:2,", ""},
		{"ENDPOINT=127.0.0.1:7420", "invalid endpoint"},
		{"ENDPOINT=http://127.0.0.1:7420/v1", "invalid endpoint"},
		{"ENDPOINT=http://127.0.0.1:1,https://127.0.0.1:2", "same scheme"},
		{"ENDPOINT=http://user:se,cr@et@a:1", `invalid endpoint "***@a:1"`},
		{"ENDPOINT=http://a:1,https://b:2,http://user:secret@c:3", `same scheme, got "***@c:3"`},
		{"CALL_TIMEOUT=2.5", ""},
		{"CALL_TIMEOUT=500ms", ""},
		{"CALL_TIMEOUT=0", "CLAIMLOCK_CALL_TIMEOUT"},
		{"CALL_TIMEOUT=soon", "CLAIMLOCK_CALL_TIMEOUT"},
		{"CREDENTIAL=a\nb", "printable ASCII"},
		{"CREDENTIAL=a CREDENTIAL_FILE=go.mod", "only one"},
		{"CREDENTIAL_FILE=missing", "missing"},
		{"CLIENT_CERT_FILE=go.mod", "requires both"},
		{"ENDPOINT=https://127.0.0.1:1 CA_FILE=go.mod", "no certificates"},
		{"ENDPOINT=http://LOCALHOST,http://[::ffff:127.0.0.2],http://0.0.0.0 CREDENTIAL=a", ""},
		{"ENDPOINT=http://a.invalid", ""},
		{"ENDPOINT=http://localhost,http://a.invalid CREDENTIAL_FILE=go.mod", "Insecure: true"},
		{"ENDPOINT=http://a.invalid CA_FILE=go.mod INSECURE=false", "Insecure: true"},
		{"ENDPOINT=http://a.invalid CA_FILE=go.mod INSECURE=maybe", "invalid CLAIMLOCK_INSECURE"},
		{"ENDPOINT=http://a.invalid CREDENTIAL=a INSECURE=True", ""},
	} {
		t.Run(test.variables, func(t *testing.T) {
			for variable := range strings.SplitSeq(test.variables, " ") {
				name, value, _ := strings.Cut(variable, "=")
				t.Setenv("CLAIMLOCK_"+name, value)
			}
			client, err := claimlock.FromEnv(claimlock.Config{})
			if err == nil {
				must(t, client.Close())
			}
			if (err == nil) != (test.want == "") || err != nil && !strings.Contains(err.Error(), test.want) {
				t.Errorf("got error %v, want %q", err, test.want)
			}
		})
	}
}

func TestTenantIsNotIgnored(t *testing.T) {
	t.Setenv("CLAIMLOCK_TENANT", "acme")
	if _, err := claimlock.New(claimlock.Config{}); err == nil || !strings.Contains(err.Error(), `Tenant: "acme"`) {
		t.Errorf("got %v, want the options to add", err)
	}
	empty, err := claimlock.FromEnv(claimlock.Config{Tenant: claimlock.EmptyTenant})
	must(t, err)
	defer empty.Close()
	request := claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.TakeOver}
	claim, _, err := empty.Begin(t.Context(), request)
	must(t, err)
	claim.DownstreamKey("payment") // Does not panic.
	for tenant, want := range map[string]error{claimlock.EmptyTenant: claimlock.ErrInFlight, "default": claimlock.ErrInFlight, "acme": nil} {
		if _, _, err := newClient(t, claimlock.Config{Tenant: tenant}).Begin(t.Context(), request); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", tenant, err, want)
		}
	}
}

func TestErrorNamesIgnoredVariablesOnOneLine(t *testing.T) {
	t.Setenv("CLAIMLOCK_CREDENTIAL", "s3cret")
	client := newClient(t, withHook(func(context.Context, string) error { return status.Error(codes.Unauthenticated, "a\n\x1b\u0085\u2028") }))
	_, err := client.TryLock(t.Context(), "r", claimlock.LockOptions{})
	if want := `a\n\x1b\u0085\u2028 (New ignored CLAIMLOCK_CREDENTIAL; FromEnv reads the environment)`; err == nil || !strings.HasSuffix(err.Error(), want) {
		t.Errorf("got %v, want %s", err, want)
	}
}

func TestProxyOutageFailsOverDespiteItsErrorInfo(t *testing.T) {
	outage, _ := status.New(codes.Unavailable, "").WithDetails(&errdetails.ErrorInfo{Domain: "proxy.example", Reason: "RESPONSE_LOST"})
	proxy := grpc.NewServer(grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error { return outage.Err() }))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	go proxy.Serve(listener)
	defer proxy.Stop()
	for range 8 { // Each client starts at a random endpoint.
		client := newClient(t, claimlock.Config{Endpoint: "http://" + listener.Addr().String() + "," + endpoint})
		_, err := client.TryLock(t.Context(), rand.Text(), claimlock.LockOptions{})
		must(t, err)
	}
}

func TestRotatedCredentialIsUsedAtOnce(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	accepted, file := filepath.Join(dir, "credentials.toml"), filepath.Join(dir, "token")
	token, err := exec.Command(os.Getenv("CLAIMLOCK_BIN"), "credential", "new", "--name=app", "--tenant=default", "--role=lock", "--file", accepted).Output()
	must(t, err)
	must(t, os.WriteFile(file, []byte("revoked"), 0o600))
	server := testserver.New(t, "--credentials-file", accepted)
	client := newClient(t, claimlock.Config{Endpoint: server.Endpoint, CredentialFile: file})

	_, err = client.TryLock(t.Context(), "r", claimlock.LockOptions{})
	if e, ok := errors.AsType[*claimlock.RPCError](err); !ok || e.Code != codes.Unauthenticated {
		t.Fatalf("got %v, want Unauthenticated", err)
	}
	must(t, os.WriteFile(file, token, 0o600))
	_, err = client.TryLock(t.Context(), "r", claimlock.LockOptions{})
	must(t, err)
}

func TestShortWorkCostsTwoCallsWithoutTheCallersMetadata(t *testing.T) {
	var methods []string
	client := newClient(t, withHook(func(ctx context.Context, method string) error {
		methods = append(methods, method)
		if md, _ := metadata.FromOutgoingContext(ctx); md["authorization"] != nil {
			t.Errorf("%s carried the application's credential", method)
		}
		return nil
	}))
	ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "for another service")
	_, _, err := claimlock.Do(ctx, client, claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.TakeOver}, returning(1))
	must(t, err)
	must(t, client.WithLock(ctx, rand.Text(), claimlock.LockOptions{}, func(context.Context, *claimlock.Lock) error { return nil }))
	must(t, client.Close())
	if want := []string{"Claim", "Complete", "AcquireLock", "ReleaseLock"}; !slices.Equal(methods, want) {
		t.Errorf("got calls %v, want %v", methods, want)
	}
}

func TestCloseEndsHoldersAndWaiters(t *testing.T) {
	client, other, resource := newClient(t, claimlock.Config{}), newClient(t, claimlock.Config{}), rand.Text()
	lock, err := client.Lock(t.Context(), resource, claimlock.LockOptions{})
	must(t, err)
	waiter := make(chan error)
	go func() {
		_, err := client.Lock(t.Context(), resource, claimlock.LockOptions{})
		waiter <- err
	}()
	eventually(t, "the waiter", 1, func() int { return queueLength(t, other, resource) })

	must(t, client.Close())
	if cause := context.Cause(lock.Context()); !errors.Is(cause, claimlock.ErrLeaseLost) {
		t.Errorf("holder: got %v, want ErrLeaseLost", cause)
	}
	if err := <-waiter; !errors.Is(err, claimlock.ErrClosed) {
		t.Errorf("waiter: got %v, want ErrClosed", err)
	}
	if _, err := client.TryLock(t.Context(), resource, claimlock.LockOptions{}); !errors.Is(err, claimlock.ErrClosed) {
		t.Errorf("new call: got %v, want ErrClosed", err)
	}
	if waiters := queueLength(t, other, resource); waiters != 0 { // The lock is left to expire.
		t.Errorf("got %d waiters, want none", waiters)
	}
}
