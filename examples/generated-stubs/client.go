// Calls Claimlock through generated stubs only. docs/getting-started/generated-stubs.md generates them.
package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"log"
	random "math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver/dns"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "example.com/generated-stubs/gen/claimlock/v1"
)

const (
	timeout  = 2 * time.Second  // For one attempt, so that several fit into a lease.
	retryFor = 30 * time.Second // For all attempts of a call.
)

var (
	lease     = time.Duration(number("LEASE", "30")) * time.Second // The lock's.
	retryable = []codes.Code{codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted, codes.Canceled, codes.Internal, codes.Unknown}
)

func connect(target string) (*grpc.ClientConn, error) {
	config, err := os.ReadFile("service_config.json")
	if err != nil {
		return nil, err
	}
	dns.SetMinResolutionInterval(time.Second) // For the whole process, so a library must not call it.
	return grpc.NewClient(target,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultServiceConfig(string(config)),
		grpc.WithDisableServiceConfig(), // Do not wait for a lookup of another one in DNS.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}),
		grpc.WithConnectParams(grpc.ConnectParams{
			MinConnectTimeout: time.Second,
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second},
		}))
}

// resumable lets the server end a long call before a proxy would.
func resumable(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "claimlock-resumable", "true")
}

func jitter() time.Duration { return 100*time.Millisecond + random.N(200*time.Millisecond) }

// call retries the same request, and so the same token. It returns the response and when its request was sent.
func call[Request, Response any](ctx context.Context, rpc func(context.Context, Request, ...grpc.CallOption) (Response, error),
	request Request, eachAttempt, within time.Duration) (Response, time.Time, error) {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	for {
		var trailer metadata.MD
		sent := time.Now()
		attempt, endAttempt := context.WithTimeout(ctx, eachAttempt)
		response, err := rpc(attempt, request, grpc.Trailer(&trailer))
		endAttempt()
		pushback, _ := strconv.Atoi(strings.Join(trailer.Get("grpc-retry-pushback-ms"), "")) // Negative: do not retry.
		if !slices.Contains(retryable, status.Code(err)) || pushback < 0 {
			return response, sent, err
		}
		select {
		case <-time.After(max(time.Duration(pushback)*time.Millisecond, jitter())):
		case <-ctx.Done():
			return response, sent, err
		}
	}
}

// once runs the work and stores its result, or returns the result of an earlier run.
func once(ctx context.Context, stub pb.CoordinationServiceClient, key string, body []byte, work func() ([]byte, error)) ([]byte, error) {
	token, uncancelled := rand.Text(), context.WithoutCancel(ctx)
	abandon := func(effect pb.AbandonEffect) { // If this fails, the lease expires.
		_, _, _ = call(uncancelled, stub.Abandon, &pb.AbandonRequest{Key: key, ClaimToken: token, Effect: effect}, timeout, retryFor)
	}
	response, _, err := call(ctx, stub.Claim, &pb.ClaimRequest{
		Key: key, ClaimToken: token, Request: &pb.ClaimRequest_Body{Body: body},
		Lease:       durationpb.New(2 * time.Minute),                     // Not renewed, so it must cover the work and the retries.
		OnLeaseOver: pb.LeaseOverPolicy_LEASE_OVER_POLICY_MARK_UNCERTAIN, // After a crash, block the key instead of repeating the work.
	}, timeout, retryFor)
	switch {
	case err != nil:
		abandon(pb.AbandonEffect_ABANDON_EFFECT_NONE) // The key may have been granted, and every response lost.
		return nil, err
	case response.GetReplay().GetResponse() != nil:
		return response.GetReplay().GetResponse().GetBody(), nil
	case response.GetClaimed() == nil: // Any other outcome, including one that these stubs do not know, is a refusal.
		return nil, fmt.Errorf("expected claimed, got %v", response)
	}
	result, err := work()
	if err != nil {
		abandon(pb.AbandonEffect_ABANDON_EFFECT_UNKNOWN)
		return nil, err
	}
	stored, _, err := call(uncancelled, stub.Complete, &pb.CompleteRequest{
		Key: key, ClaimToken: token, Response: &pb.StoredResponse{Body: result},
		Receipt: response.GetClaimed().GetReceipt(), // Lets Complete succeed even if Redis loses the claim.
	}, timeout, 10*time.Minute)
	if err == nil && stored.GetCompleted() == nil {
		err = fmt.Errorf("expected completed, got %v", stored)
	}
	return result, err
}

// A lock tracks its lease on the local clock, so that work stops even if the server is unreachable.
type lock struct {
	stub            pb.CoordinationServiceClient
	resource, token string
	fencingToken    int64
	ctx             context.Context // Ends when the lock is lost or released.
	end             context.CancelCauseFunc
	mutex           sync.Mutex
	expiry          time.Time
}

func (l *lock) extend(start time.Time, left *durationpb.Duration) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if expiry := start.Add(left.AsDuration()); expiry.After(l.expiry) {
		l.expiry = expiry
	}
}

func (l *lock) left() time.Duration {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return time.Until(l.expiry)
}

func (l *lock) renew() error {
	response, sent, err := call(l.ctx, l.stub.RenewLock, &pb.RenewLockRequest{Resource: l.resource, LockToken: l.token}, timeout, lease)
	switch {
	case err != nil:
		l.end(fmt.Errorf("lost the lock: cannot renew it: %w", err))
	case response.GetRenewed() == nil:
		l.end(fmt.Errorf("lost the lock: %s", response.GetLost().GetDetail()))
	default:
		l.extend(sent, response.GetRenewed().GetLeaseLeft())
	}
	return context.Cause(l.ctx)
}

// check must precede each step. It succeeds only with half of the lease left, so a step may take that long.
func (l *lock) check() error {
	for l.left() < lease/2 {
		if err := l.renew(); err != nil {
			return err
		}
	}
	return context.Cause(l.ctx)
}

// keepAlive renews over a stream until the lock ends. If the stream stops responding, check renews instead.
func (l *lock) keepAlive() {
	for l.ctx.Err() == nil {
		l.streamRenewals()
		time.Sleep(jitter()) // Leases outlive a stream that breaks or is draining.
	}
}

func (l *lock) streamRenewals() {
	stream, err := l.stub.KeepAlive(resumable(l.ctx))
	if err != nil {
		return
	}
	opened := time.Now()
	ref := &pb.LeaseRef{Kind: &pb.LeaseRef_Lock{Lock: &pb.LockRef{Resource: l.resource, LockToken: l.token}}}
	go func() {
		// The response repeats the ID, so the ID can be the time of sending. It must be positive.
		for stream.Send(&pb.KeepAliveRequest{RequestId: max(1, int64(time.Since(opened))), LeaseRef: ref}) == nil {
			time.Sleep(lease / 3)
		}
	}()
	for {
		response, err := stream.Recv()
		switch {
		case err != nil:
			return
		case response.GetRenewed() != nil:
			l.extend(opened.Add(time.Duration(response.GetRequestId())), response.GetRenewed().GetLeaseLeft())
		case response.GetLost() != nil:
			l.end(fmt.Errorf("lost the lock: %s", response.GetLost().GetDetail()))
		}
	}
}

// locked waits for a lock, and holds it during the work.
func locked(ctx context.Context, stub pb.CoordinationServiceClient, resource string, wait time.Duration, work func(*lock) error) error {
	ctx, end := context.WithCancelCause(ctx)
	l := &lock{stub: stub, resource: resource, token: rand.Text(), ctx: ctx, end: end}
	defer func() {
		end(nil)
		// A failed AcquireLock may have been granted too. Releasing an expired lock would end its `lock_delay`.
		if l.fencingToken == 0 || l.left() > 0 {
			request := &pb.ReleaseLockRequest{Resource: resource, LockToken: l.token}
			_, _, _ = call(context.WithoutCancel(ctx), stub.ReleaseLock, request, timeout, retryFor)
		}
	}()
	request := &pb.AcquireLockRequest{Resource: resource, LockToken: l.token, Lease: durationpb.New(lease), Wait: durationpb.New(wait)}
	response, sent, err := call(resumable(ctx), stub.AcquireLock, request, wait+timeout, wait+timeout)
	acquired := response.GetAcquired()
	if acquired == nil {
		return cmp.Or(err, fmt.Errorf("expected acquired, got %v", response))
	}
	l.fencingToken = acquired.GetFencingToken()
	l.extend(sent.Add(acquired.GetWaited().AsDuration()), acquired.GetLeaseLeft())
	if err := l.check(); err != nil { // `waited` omits the attempts that gRPC retried, so little may seem to be left.
		return err
	}
	if err := work(l); err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	return l.renew() // Proves that the lock was held to the end.
}

func charge() ([]byte, error) {
	fmt.Println("charging a card")
	return []byte("paid"), nil
}

func writeReport(l *lock) error {
	fmt.Println("acquired the lock with fencing token", l.fencingToken)
	streams := os.Getenv("KEEP_ALIVE") == "1"
	if streams {
		go l.keepAlive()
	}
	for page := 1; page <= number("PAGES", "3"); page++ {
		if !streams {
			if err := l.renew(); err != nil {
				return err
			}
		}
		if err := l.check(); err != nil {
			return err
		}
		if _, err := once(l.ctx, l.stub, fmt.Sprint(l.resource, "-order-", page), []byte("4200 cents"), charge); err != nil {
			return err
		}
		if err := l.check(); err != nil { // The retries of once can outlast the lease.
			return err
		}
		fmt.Println("writing page", page)
		time.Sleep(500 * time.Millisecond)
	}
	return nil
}

func number(variable, fallback string) int {
	value, err := strconv.Atoi(cmp.Or(os.Getenv(variable), fallback))
	if err != nil {
		log.Fatalf("%s: %v", variable, err)
	}
	return value
}

func main() {
	log.SetFlags(0)
	ctx := context.Background()
	if parent := os.Getenv("TRACEPARENT"); parent != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "traceparent", parent)
	}
	connection, err := connect(strings.TrimPrefix(cmp.Or(os.Getenv("CLAIMLOCK_ENDPOINT"), "127.0.0.1:7420"), "http://"))
	if err != nil {
		log.Fatal(err)
	}
	defer connection.Close()
	report := cmp.Or(os.Getenv("REPORT"), "report")
	if err := locked(ctx, pb.NewCoordinationServiceClient(connection), report, time.Minute, writeReport); err != nil {
		log.Fatal(err)
	}
	fmt.Println("released the lock")
}
