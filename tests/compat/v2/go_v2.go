// A program written against the Go client of commit 8162bfa. It is never edited.
//
// The keys named stored-* must replay what that client stored, which it does with RECORD set.
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"mime/multipart"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"time"

	"github.com/go-co-op/gocron/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	claimlock "github.com/claimlock/claimlock/clients/go"
	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
	claimlockgocron "github.com/claimlock/claimlock/clients/go/gocron"
)

var (
	ctx      = context.Background()
	replayed = os.Getenv("RECORD") == ""
	client   = must(claimlock.FromEnv(claimlock.Config{Tenant: "go", CallTimeout: time.Minute}))
)

func must[T any](value T, err error) T {
	check(err == nil, err)
	return value
}

func check(ok bool, details ...any) {
	if !ok {
		panic(fmt.Sprint(details...))
	}
}

func as[E error](err, sentinel error) E {
	details, ok := errors.AsType[E](err)
	check(ok && errors.Is(err, sentinel), err)
	return details
}

func values() {
	type receipt struct {
		ID     int64
		PaidAt time.Time
		Scan   []byte
	}
	want := receipt{1<<62 + 1, time.Unix(1e9, 5).UTC(), []byte{0, 255}}
	request := claimlock.Request{Key: "stored-value", Scope: "ann", Operation: "charge", JSON: want, Retention: time.Hour}
	work := func(context.Context, *claimlock.Claim) (receipt, error) { return want, nil }
	got, wasReplayed, err := claimlock.Do(ctx, client, request, work)
	check(err == nil && wasReplayed == replayed && fmt.Sprint(got) == fmt.Sprint(want), got, wasReplayed, err)
	request.Operation = "refund"
	_, _, err = claimlock.Do(ctx, client, request, work)
	check(as[*claimlock.MismatchError](err, claimlock.ErrMismatch).Operation == "charge")
}

func claims() {
	request := claimlock.Request{Key: "manual", Body: []byte("x"), Holder: "a", Lease: time.Minute, OnLeaseOver: claimlock.TakeOver}
	first, _, err := client.Begin(ctx, request)
	check(err == nil && first.Err() == nil && first.Context().Err() == nil && !first.AlreadyHeld && first.Token != "", err)
	_, _, err = client.Begin(ctx, request)
	check(as[*claimlock.InFlightError](err, claimlock.ErrInFlight).Holder == "a")
	check(first.SaveCheckpoint(ctx, []byte("half")) == nil)
	check(first.Abandon(ctx, claimlock.AbandonOptions{Reason: "stopped"}) == nil)
	second, _, err := client.Begin(ctx, request)
	check(err == nil && second.Attempt == 2 && second.TakenOver && string(second.Checkpoint) == "half", second, err)
	check(second.FencingToken > first.FencingToken)
	// A payment provider must receive the same key before and after an upgrade.
	check(second.DownstreamKey("payment") == "de1dcada6d868e28e371a2f69ccee85b9eb7e29b7c95bed49bb4abd9b0722a80", second.DownstreamKey("payment"))
	check(second.Complete(ctx, &claimlock.Response{Status: 201}, claimlock.CompleteOptions{Retention: time.Hour}) == nil)
	_, response, err := client.Begin(ctx, request)
	check(err == nil && response.GetStatus() == 201, response, err)

	declined := errors.New("declined")
	request = claimlock.Request{Key: "failing", OnLeaseOver: claimlock.MarkUncertain}
	for attempt, want := range []error{declined, declined, claimlock.ErrUncertain} {
		_, _, err = claimlock.Do(ctx, client, request, func(_ context.Context, claim *claimlock.Claim) (int, error) {
			if attempt == 0 {
				claim.SetNoEffect()
			}
			return 0, declined
		})
		check(errors.Is(err, want), attempt, err)
	}
	_, _, err = client.Begin(ctx, claimlock.Request{Key: "k", Lease: 1000 * time.Hour})
	invalid, ok := errors.AsType[*claimlock.RPCError](err)
	check(ok && invalid.Code == codes.InvalidArgument && !errors.Is(err, claimlock.ErrUnavailable), err)
}

func locks() {
	options := claimlock.LockOptions{Wait: time.Minute, Lease: time.Minute, Holder: "a", EndOnClose: true}
	check(client.WithLock(ctx, "report", options, func(_ context.Context, lock *claimlock.Lock) error {
		_, err := client.Lock(ctx, "report", claimlock.LockOptions{Wait: claimlock.NoWait})
		holder := as[*claimlock.LockHeldError](err, claimlock.ErrLockHeld).Holders[0]
		check(holder.GetHolder() == "a" && holder.GetFencingToken() == lock.FencingToken, holder)
		return lock.Err()
	}) == nil)
	lock := must(client.TryLock(ctx, "report", claimlock.LockOptions{HoldAtLeast: time.Hour}))
	check(must(lock.Release(ctx)) > time.Minute)

	options = claimlock.LockOptions{Shared: true, MaxHolders: 2, Lease: 6 * time.Second, LockDelay: time.Second}
	must(client.TryLock(ctx, "pool", options))
	lock = must(client.TryLock(ctx, "pool", options))
	release := &pb.ReleaseLockRequest{Tenant: "go", Resource: "pool", LockToken: lock.Token}
	check(client.Invoke(ctx, pb.CoordinationService_ReleaseLock_FullMethodName, release, &pb.ReleaseLockResponse{}) == nil)
	<-lock.Context().Done()
	lost := as[*claimlock.LeaseLostError](context.Cause(lock.Context()), claimlock.ErrLeaseLost)
	check(lost.Reason == claimlock.LossReleased, lost)

	locker := must(claimlockgocron.NewLocker(client, claimlock.LockOptions{HoldAtLeast: time.Hour}))
	job := must(gocron.Locker(locker).Lock(ctx, "job"))
	check(locker.Held("job") != nil && job.Unlock(ctx) == nil)
	_, err := client.TryLock(ctx, "gocron:job", claimlock.LockOptions{})
	check(errors.Is(err, claimlock.ErrLockHeld), err)
}

func middleware() {
	handler := client.Middleware(claimlock.HTTPOptions{
		Scope:       func(*http.Request) string { return "ann" },
		OnLeaseOver: claimlock.MarkUncertain,
		Methods:     []string{http.MethodPost},
		MaxBody:     1 << 20,
		StoreStatus: func(status int) bool { return status < 500 },
		ProblemBody: func(_ *http.Request, problem claimlock.Problem) any { return []string{problem.Kind} },
		OnEvent:     func(_ context.Context, event claimlock.Event) { check(event.Outcome != "") },
	})(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.WriteHeader(http.StatusCreated)
		fmt.Fprint(w, "attempt ", claimlock.ClaimFrom(r.Context()).Attempt)
	}))
	post := func(note string) *httptest.ResponseRecorder {
		var body bytes.Buffer
		form := multipart.NewWriter(&body) // The boundary is random.
		must(io.WriteString(must(form.CreateFormFile("scan", "a b.pdf")), "%PDF"))
		check(form.WriteField("note", note) == nil && form.Close() == nil)
		request, response := httptest.NewRequest(http.MethodPost, "/orders?a=1", &body), httptest.NewRecorder()
		request.Header.Set("Content-Type", form.FormDataContentType())
		request.Header.Set("Idempotency-Key", "stored-form")
		handler.ServeHTTP(response, request)
		return response
	}
	got := post("thé")
	check(got.Code == 201 && got.Body.String() == "attempt 1" && (got.Header().Get("Idempotency-Replayed") == "true") == replayed, got)
	got = post("coffee")
	check(got.Code == 422 && bytes.Contains(got.Body.Bytes(), []byte(`["mismatch"]`)), got)
}

func interceptor() {
	server := grpc.NewServer(grpc.UnaryInterceptor(client.UnaryServerInterceptor(claimlock.GRPCOptions{
		Methods: []string{healthpb.Health_Check_FullMethodName}, Shared: true, OnLeaseOver: claimlock.TakeOver,
	})))
	healthpb.RegisterHealthServer(server, health.NewServer())
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go server.Serve(listener)
	defer server.Stop()
	stub := healthpb.NewHealthClient(must(grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))))
	var header metadata.MD
	call := metadata.AppendToOutgoingContext(ctx, "idempotency-key", "stored-rpc")
	response := must(stub.Check(call, &healthpb.HealthCheckRequest{}, grpc.Header(&header)))
	check(response.GetStatus() == healthpb.HealthCheckResponse_SERVING && (len(header["idempotency-replayed"]) > 0) == replayed, response, header)
	_, err := stub.Check(call, &healthpb.HealthCheckRequest{Service: "other"})
	check(status.Code(err) == codes.InvalidArgument, err)
}

func main() {
	values()
	claims()
	locks()
	middleware()
	interceptor()
	check(client.Close() == nil)
	closed := must(claimlock.New(claimlock.Config{Endpoint: os.Getenv("CLAIMLOCK_ENDPOINT")}))
	check(closed.Close() == nil)
	_, err := closed.TryLock(ctx, "report", claimlock.LockOptions{})
	check(errors.Is(err, claimlock.ErrClosed), err)
}
