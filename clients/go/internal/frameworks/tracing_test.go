package frameworks

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path"
	"slices"
	"syscall"
	"testing"
	"time"

	"go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/baggage"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	oteltrace "go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/internal/testserver"
	claimlockotel "github.com/claimlock/claimlock/clients/go/otel"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// tracedClient is set up as in the README.
func tracedClient(t *testing.T, server *testserver.Server) (*claimlock.Client, *tracetest.SpanRecorder) {
	recorder := tracetest.NewSpanRecorder()
	otel.SetTracerProvider(trace.NewTracerProvider(trace.WithSpanProcessor(recorder)))
	claimlockotel.Enable(otel.GetTracerProvider())
	tracing := otelgrpc.NewClientHandler(otelgrpc.WithPropagators(propagation.TraceContext{}))
	client := must(claimlock.New(claimlock.Config{Endpoint: server.Endpoint, DialOptions: []grpc.DialOption{grpc.WithStatsHandler(tracing)}}))
	t.Cleanup(func() { _ = client.Close() })
	return client, recorder
}

func TestServerSpansDescendFromTheCaller(t *testing.T) {
	var exported bytes.Buffer
	collector := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { _, _ = io.Copy(&exported, r.Body) }))
	t.Setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.URL)
	server := testserver.New(t)
	client, recorder := tracedClient(t, server)
	callers := map[[8]byte]string{}
	for _, key := range []string{"first", "second"} {
		ctx, span := otel.Tracer("test").Start(t.Context(), key)
		callers[span.SpanContext().SpanID()] = key
		_, _, _ = claimlock.Do(ctx, client, claimlock.Request{Key: key, OnLeaseOver: claimlock.TakeOver}, func(context.Context, *claimlock.Claim) (int, error) { return 1, nil })
	}
	_ = client.Close()
	server.Stop() // Flushes its spans.
	collector.Close()

	descendants := map[string]int{}
	for _, rpc := range recorder.Ended() {
		const parentSpanID = "\x22\x08" // The tag and length of that field in OTLP.
		if id := rpc.SpanContext().SpanID(); bytes.Contains(exported.Bytes(), append([]byte(parentSpanID), id[:]...)) {
			descendants[callers[rpc.Parent().SpanID()]]++
		}
	}
	if descendants["first"] < 2 || descendants["second"] < 2 {
		t.Errorf("got server spans %v, want those of Claim and Complete for each caller", descendants)
	}
}

func TestRotationsLeaveNoErrors(t *testing.T) {
	client, recorder := tracedClient(t, testserver.New(t, "--max-stream-duration=1s"))
	ctx, request := otel.Tracer("test").Start(t.Context(), "request")
	lock := must(client.Lock(ctx, "held", claimlock.LockOptions{EndOnClose: true}))
	claim, _, _ := client.Begin(ctx, claimlock.Request{Key: "held", OnLeaseOver: claimlock.TakeOver})
	time.AfterFunc(2500*time.Millisecond, func() { _ = claim.Complete(ctx, &claimlock.Response{}, claimlock.CompleteOptions{}) })
	if _, replay, err := client.Begin(ctx, claimlock.Request{Key: "held", Wait: time.Minute, OnLeaseOver: claimlock.TakeOver}); replay == nil {
		t.Errorf("got %v, want a replay", err)
	}
	time.AfterFunc(2500*time.Millisecond, func() { must(lock.Release(ctx)) })
	must(client.Lock(ctx, "held", claimlock.LockOptions{}))

	calls := map[string]int{}
	for _, span := range recorder.Ended() {
		method := path.Base(span.Name())
		calls[method]++
		inRequest := span.SpanContext().TraceID() == request.SpanContext().TraceID()
		if background := method == "KeepAlive" || method == "RenewLock" || method == "RenewClaim"; span.Status().Code == codes.Error || inRequest == background {
			t.Errorf("%s has the status %v; in the request's trace: %v", method, span.Status(), inRequest)
		}
	}
	if calls["KeepAlive"] < 2 || calls["Claim"] < 4 || calls["AcquireLock"] < 4 {
		t.Errorf("got %v, want rotations of the stream and both waits", calls)
	}
}

func TestLossesAreInTheHoldersTrace(t *testing.T) {
	server := testserver.New(t)
	client, recorder := tracedClient(t, server)
	force := func(name string) {
		must(exec.Command(os.Getenv("CLAIMLOCK_BIN"), "locks", "release", name, "--yes", "--reason=test", "--endpoint", server.Endpoint).Output())
	}
	pause := func(string) { _ = server.Process.Signal(syscall.SIGSTOP) }
	short, fixed := claimlock.LockOptions{Lease: time.Second}, claimlock.LockOptions{Lease: time.Second, FixedLease: true}
	for name, test := range map[string]struct {
		options claimlock.LockOptions
		fault   func(name string)
		await   bool // Whether the holder waits for the loss before it releases.
		reason  string
	}{
		"released":       {short, func(string) {}, false, ""},
		"throttle":       {fixed, func(string) {}, true, ""},
		"overrun":        {fixed, func(string) {}, true, "unconfirmed"},
		"notified":       {claimlock.LockOptions{}, force, true, "forced"},
		"release-failed": {claimlock.LockOptions{Lease: time.Minute, FixedLease: true}, force, false, "forced"},
		"paused":         {short, pause, true, "unconfirmed"},
	} {
		ctx, request := otel.Tracer("test").Start(t.Context(), name)
		lock := must(client.Lock(ctx, name, test.options))
		if test.fault(name); test.await {
			<-lock.Context().Done()
		}
		_ = server.Process.Signal(syscall.SIGCONT)
		if name != "throttle" {
			_, _ = lock.Release(t.Context())
			_, _ = lock.Release(t.Context())
		}
		time.Sleep(200 * time.Millisecond) // The span is recorded in the background.

		var got, want []string
		for _, span := range recorder.Ended() {
			if attributes := attribute.NewSet(span.Attributes()...); span.Name() == "lease lost" && span.Parent().Equal(request.SpanContext()) {
				got = append(got, fmt.Sprint(span.Status().Code, " ", attributes.Encoded(attribute.DefaultEncoder())))
			}
		}
		if test.reason != "" {
			const format = "Error claimlock.fencing_token=%d,claimlock.loss_reason=%s,claimlock.outcome=lost,error.type=lease_lost"
			want = append(want, fmt.Sprintf(format, lock.FencingToken, test.reason))
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s: got %q, want %q", name, got, want)
		}
	}
}

// polls is a database that reports the context of each statement.
type polls chan context.Context

func (polls) IsPool() bool { return true }

func (p polls) QueryText(ctx context.Context, _ string, _ ...string) (string, error) {
	p <- ctx
	return "{}", nil
}

func TestAResumerBelongsToNoRequest(t *testing.T) {
	provider, db := trace.NewTracerProvider(), make(polls, 1)
	claimlockotel.Enable(provider)
	ctx, _ := provider.Tracer("test").Start(baggage.ContextWithBaggage(t.Context(), must(baggage.Parse("user=ann"))), "request")
	function := claimlock.NewResumable("f", func(context.Context, *claimlock.Steps, int) (int, error) { return 0, nil }, claimlock.ResumableOptions{})
	must(claimlock.StartResumer(ctx, db, claimlock.ResumerOptions{}, function))
	if poll := <-db; oteltrace.SpanContextFromContext(poll).IsValid() || baggage.FromContext(poll).Len() > 0 {
		t.Errorf("the poll has the request's span or baggage: %v", poll)
	}
}
