package claimlock_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

// service stands in for the application's API. Its response counts the runs.
type service struct {
	health.UnimplementedHealthServer
	runs atomic.Int32
	work func(context.Context) error
}

func (s *service) Check(ctx context.Context, _ *health.HealthCheckRequest) (*health.HealthCheckResponse, error) {
	run := s.runs.Add(1)
	if s.work != nil {
		if err := s.work(ctx); err != nil {
			return nil, err
		}
	}
	return &health.HealthCheckResponse{Status: health.HealthCheckResponse_ServingStatus(run)}, nil
}

type call struct{ key, user, content string }

// serve returns a function that makes a call and summarizes its result.
func serve(t *testing.T, config claimlock.Config, change func(*claimlock.GRPCOptions), s *service) func(context.Context, call) string {
	options := claimlock.GRPCOptions{
		Methods:     []string{health.Health_Check_FullMethodName},
		Scope:       func(ctx context.Context) string { return metadata.ValueFromIncomingContext(ctx, "user")[0] },
		OnLeaseOver: claimlock.MarkUncertain,
		OnEvent:     func(context.Context, claimlock.Event) {},
	}
	if change != nil {
		change(&options)
	}
	config.Tenant = rand.Text()
	server := grpc.NewServer(grpc.UnaryInterceptor(newClient(t, config).UnaryServerInterceptor(options)))
	health.RegisterHealthServer(server, s)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	conn, err := grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(t, err)
	t.Cleanup(func() { conn.Close() })

	return func(ctx context.Context, c call) string {
		ctx = metadata.AppendToOutgoingContext(ctx, "user", c.user)
		if c.key != "" {
			ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", c.key)
		}
		var header metadata.MD
		response, err := health.NewHealthClient(conn).Check(ctx, &health.HealthCheckRequest{Service: c.content}, grpc.Header(&header))
		result := fmt.Sprint("run ", int(response.GetStatus()))
		if err != nil {
			result = status.Code(err).String()
		}
		for _, detail := range status.Convert(err).Details() {
			if info, ok := detail.(*errdetails.ErrorInfo); ok {
				result += " " + info.Reason
			} else {
				result += " retry"
			}
		}
		if header["idempotency-replayed"] != nil {
			result += " replayed"
		}
		return result
	}
}

func TestInterceptor(t *testing.T) {
	failWith := func(err error) func(context.Context) error { return func(context.Context) error { return err } }
	failing := func(failed string) claimlock.Config {
		return withHook(func(_ context.Context, method string) error {
			if method == failed {
				return status.Error(codes.Internal, "injected")
			}
			return nil
		})
	}
	usual := call{"k", "anna", "tea"}
	for name, test := range map[string]struct {
		config       claimlock.Config
		options      func(*claimlock.GRPCOptions)
		work         func(context.Context) error
		second       call
		first, retry string
	}{
		"retry":           {second: call{`"k"`, "anna", "tea"}, first: "run 1", retry: "run 1 replayed"},
		"another user":    {second: call{"k", "bert", "tea"}, first: "run 1", retry: "run 2"},
		"another request": {second: call{"k", "anna", "coffee"}, first: "run 1", retry: "InvalidArgument MISMATCH"},
		"no key":          {second: call{"", "anna", "tea"}, first: "run 1", retry: "InvalidArgument KEY_MISSING"},
		"malformed key":   {second: call{"a b", "anna", "tea"}, first: "run 1", retry: "InvalidArgument KEY_MALFORMED"},
		"no user":         {second: call{"k", "", "tea"}, first: "run 1", retry: "Internal MISCONFIGURED"},
		"optional key": {
			options: func(o *claimlock.GRPCOptions) { o.Optional = true },
			second:  call{"", "anna", "tea"}, first: "run 1", retry: "run 2",
		},
		"key in the request": {
			options: func(o *claimlock.GRPCOptions) {
				o.Key = func(_ context.Context, in any) string { return in.(*health.HealthCheckRequest).Service }
			},
			second: call{"", "anna", "tea"}, first: "run 1", retry: "run 1 replayed",
		},
		"unprotected method": {
			options: func(o *claimlock.GRPCOptions) { o.Methods = []string{health.Health_List_FullMethodName} },
			second:  usual, first: "run 1", retry: "run 2",
		},
		"definite error": {
			work:   failWith(status.Error(codes.FailedPrecondition, "card declined")),
			second: usual, first: "FailedPrecondition", retry: "FailedPrecondition replayed",
		},
		"other error": {work: failWith(errors.New("timeout")), second: usual, first: "Unknown", retry: "FailedPrecondition UNCERTAIN"},
		"error without an effect": {
			work: func(ctx context.Context) error {
				claimlock.ClaimFrom(ctx).SetNoEffect()
				return status.Error(codes.NotFound, "no such card")
			},
			second: usual, first: "NotFound", retry: "NotFound",
		},
		"Claim fails":    {config: failing("Claim"), second: usual, first: "Unavailable UNAVAILABLE retry", retry: "Unavailable UNAVAILABLE retry"},
		"Complete fails": {config: failing("Complete"), second: usual, first: "Unavailable NOT_STORED retry", retry: "Aborted IN_FLIGHT retry"},
	} {
		t.Run(name, func(t *testing.T) {
			send := serve(t, test.config, test.options, &service{work: test.work})
			if first, retry := send(t.Context(), usual), send(t.Context(), test.second); first != test.first || retry != test.retry {
				t.Errorf("got %q then %q, want %q then %q", first, retry, test.first, test.retry)
			}
		})
	}
}

func TestInterceptorFinishesACancelledCall(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	wait := func(o *claimlock.GRPCOptions) { o.Wait = 10 * time.Second }
	send := serve(t, claimlock.Config{}, wait, &service{work: func(ctx context.Context) error {
		cancel()
		select {
		case <-ctx.Done():
		case <-time.After(200 * time.Millisecond):
		}
		return ctx.Err()
	}})
	c := call{"k", "anna", "tea"}
	if first, retry := send(ctx, c), send(t.Context(), c); first != "Canceled" || retry != "run 1 replayed" {
		t.Errorf("got %q then %q, want a cancellation and a replay", first, retry)
	}
}

func TestInterceptorRejectsMethodsThatWouldNeverMatch(t *testing.T) {
	client := newClient(t, claimlock.Config{})
	for _, method := range []string{"/Health/Check", "/grpc.health.v1/Health.Check", "grpc.health.v1.Health/Check", "/grpc.health.v1.Health.Check", health.Health_Watch_FullMethodName} {
		options := claimlock.GRPCOptions{Methods: []string{method}, Shared: true, OnLeaseOver: claimlock.TakeOver}
		if !panics(func() { client.UnaryServerInterceptor(options) }) {
			t.Errorf("%s: accepted", method)
		}
	}
}
