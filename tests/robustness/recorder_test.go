package robustness

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	pb "github.com/claimlock/claimlock/tests/robustness/gen/claimlock/v1"
	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

const (
	// longLease outlasts every run, so that expiry cannot excuse a duplicate grant.
	longLease      = time.Hour
	shortLease     = 50 * time.Millisecond
	attemptTimeout = 2 * time.Second
	retryDelay     = 50 * time.Millisecond
)

// recorder calls a deployment's servers and records the history.
type recorder struct {
	*lab.Deployment
	t          *testing.T
	apis       []pb.CoordinationServiceClient
	start      time.Time
	background sync.WaitGroup
	streams    sync.Map // token → *stream

	tokens, successes, failures atomic.Int64
	grants                      atomic.Int64
	cancelEarly                 atomic.Bool // cancels first attempts while they are in flight

	mu         sync.Mutex
	operations []history.Operation
}

func newRecorder(t *testing.T, config lab.Config) *recorder {
	r := &recorder{Deployment: lab.Start(t, config), t: t, start: time.Now()}
	t.Logf("seed %d; the history starts at %s", *seed, r.start.UTC().Format(time.RFC3339Nano))
	for _, s := range r.Servers {
		conn, err := grpc.NewClient(s.GRPC, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy(),
			grpc.WithConnectParams(grpc.ConnectParams{
				Backoff: backoff.Config{BaseDelay: retryDelay, MaxDelay: retryDelay}, MinConnectTimeout: lab.Timeout,
			}))
		lab.Must(t, err)
		t.Cleanup(func() { conn.Close() })
		r.apis = append(r.apis, pb.NewCoordinationServiceClient(conn))
	}
	t.Cleanup(r.background.Wait)
	return r
}

func (r *recorder) now() time.Duration { return time.Since(r.start) }

// longestLease is longLease, unless a quorum limits it.
func (r *recorder) longestLease() time.Duration { return cmp.Or(r.MaxLease, longLease) }

// request returns an Acquire with a new token.
func (r *recorder) request(client int, key history.Key, lease time.Duration) history.Operation {
	token := fmt.Sprintf("token-%010d", r.tokens.Add(1))
	return history.Operation{Client: client, Key: key, Action: history.Acquire, Token: token, Lease: lease}
}

// attempt sends op once without recording it. Each retry goes to the next server.
func (r *recorder) attempt(op *history.Operation) error {
	ctx, cancel := context.WithTimeout(r.t.Context(), attemptTimeout+op.Wait)
	defer cancel()
	if op.Retries == 0 && r.cancelEarly.Load() {
		time.AfterFunc(op.Call%(3*time.Millisecond), cancel)
	}
	server := (op.Client + op.Retries) % len(r.Servers)
	if r.Redlock != "" {
		return sendToRedlock(ctx, r.Servers[server], op, r.now())
	}
	if op.OnStream {
		return r.sendOnStream(ctx, server, op, r.now())
	}
	return send(ctx, r.apis[server], op, r.now())
}

// do retries op until it has an outcome, and records it.
func (r *recorder) do(op history.Operation) history.Operation {
	retryable := []codes.Code{codes.Unavailable, codes.DeadlineExceeded, codes.Canceled}
	for op.Call = r.now(); r.t.Context().Err() == nil; op.Retries++ {
		err := r.attempt(&op)
		if op.Return = r.now(); err == nil {
			r.successes.Add(1)
			if op.Granted() {
				r.grants.Add(1)
			}
			r.mu.Lock()
			r.operations = append(r.operations, op)
			r.mu.Unlock()
			break
		}
		r.failures.Add(1)
		if !slices.Contains(retryable, status.Code(err)) || op.Return-op.Call > lab.Timeout {
			r.t.Errorf("%s: %v: %v", op.Key.Name, op, err)
			break
		}
		time.Sleep(retryDelay)
	}
	return op
}

// use performs an action with a grant's token.
func (r *recorder) use(grant history.Operation, action history.Action) history.Operation {
	return r.do(history.Operation{Client: grant.Client, Key: grant.Key, Action: action, Token: grant.Token})
}

// keepAlive renews a grant on its stream, which stays open until closeStream.
func (r *recorder) keepAlive(grant history.Operation) history.Operation {
	return r.do(history.Operation{Client: grant.Client, Key: grant.Key, Action: history.Renew, Token: grant.Token, OnStream: true})
}

// await waits until a counter has increased by n. The timeout applies to each step, so that n can be large.
func (r *recorder) await(counter *atomic.Int64, n int64, what string) {
	r.t.Helper()
	const step = 500
	for target := counter.Load() + n; counter.Load() < target; {
		next := min(target, counter.Load()+step)
		lab.Await(r.t, fmt.Sprint(n, " ", what), func() bool { return counter.Load() >= next })
	}
}

// check returns the locks or the claims that have violations.
func (r *recorder) check(locks bool) []string {
	operations := slices.DeleteFunc(slices.Clone(r.operations), func(op history.Operation) bool { return op.Key.Lock != locks })
	onLedger := r.Ledger && !locks
	rules := history.Rules{SpuriousHeld: onLedger || (locks && r.QuorumSize > 0), FencingOnly: r.FakeClocks && !onLedger}
	violations, err := history.Check(operations, rules, r.Dir)
	lab.Must(r.t, err)
	return violations
}
