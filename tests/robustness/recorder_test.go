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

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

const (
	// longLease outlasts every run, so that expiry cannot excuse a duplicate grant.
	longLease      = time.Hour
	shortLease     = 50 * time.Millisecond
	attemptTimeout = 2 * time.Second
	retryDelay     = 50 * time.Millisecond
	// cleanupTime is about how long a server takes to act on the end of a call or stream.
	cleanupTime = 5 * time.Millisecond
)

// recorder calls a deployment's servers and records the history.
type recorder struct {
	*lab.Deployment
	t           *testing.T
	connections []*connections
	start       time.Time
	background  sync.WaitGroup
	streams     sync.Map // token → *stream
	exercised   sync.Map // the features that coverage_test.go requires

	tokens, successes, failures atomic.Int64
	grants, refusals            atomic.Int64
	latency                     atomic.Int64 // of a recent call, in nanoseconds
	cancelEarly                 atomic.Bool  // cancels first attempts while they are in flight
	expectsLoss                 atomic.Bool  // clients give up a claim that is refused after a data loss

	mu         sync.Mutex
	operations []history.Operation
}

func newRecorder(t *testing.T, config lab.Config) *recorder {
	r := &recorder{Deployment: lab.Start(t, config), t: t, start: time.Now()}
	t.Logf("seed %d; the history starts at %s", *seed, r.start.UTC().Format(time.RFC3339Nano))
	for _, s := range r.Servers {
		c := r.connect(s)
		t.Cleanup(c.close)
		r.connections = append(r.connections, c)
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
	return r.sendOnPath(ctx, server, op)
}

// do retries op until it has an outcome, and records it.
func (r *recorder) do(op history.Operation) history.Operation {
	retryable := []codes.Code{codes.Unavailable, codes.DeadlineExceeded, codes.Canceled}
	if slices.Contains(r.Flags, refuseClaims) {
		retryable = append(retryable, codes.ResourceExhausted)
	}
	for op.Call = r.now(); r.t.Context().Err() == nil; op.Retries++ {
		err := r.attempt(&op)
		if op.Return = r.now(); err == nil {
			r.successes.Add(1)
			if op.Granted() {
				r.grants.Add(1)
			}
			if op.Retries == 0 && op.Wait == 0 {
				r.latency.Store(int64(op.Return - op.Call))
			}
			r.record(op)
			break
		}
		if r.expectsLoss.Load() && status.Code(err) == codes.ResourceExhausted && op.Action == history.Acquire && !op.Key.Lock {
			r.refusals.Add(1)
			break
		}
		if !slices.Contains(retryable, status.Code(err)) || op.Return-op.Call > lab.Timeout {
			r.t.Errorf("%s: %v: %v", op.Key.Name, op, err)
			break
		}
		if op.Retries == 0 && op.Ending != "" {
			// The client's own interruption is no evidence of a fault. Its retry races the server's cleanup.
			time.Sleep(op.Call % cleanupTime)
		} else {
			r.failures.Add(1)
			time.Sleep(retryDelay)
		}
		if op.ByOperator() {
			op.Outcome = history.Unknown
			r.record(op)
			break
		}
	}
	return op
}

func (r *recorder) record(op history.Operation) {
	r.cover(op)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.operations = append(r.operations, op)
}

// use performs an action with a grant's token.
func (r *recorder) use(grant history.Operation, action history.Action) history.Operation {
	return r.do(grant.Then(action))
}

// keepAlive renews a grant on its stream, which stays open until closeStream.
func (r *recorder) keepAlive(grant history.Operation) history.Operation {
	renewal := grant.Then(history.Renew)
	renewal.Transport = keepAlive
	return r.do(renewal)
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
	onLedger, onQuorum := r.Ledger && !locks, r.QuorumSize > 0 && locks
	rules := history.Rules{
		SpuriousHeld: onLedger || onQuorum, InexactForce: onQuorum, RaisedFence: onQuorum, FencingOnly: r.FakeClocks && !onLedger,
	}
	violations, err := history.Check(operations, rules, r.Dir)
	lab.Must(r.t, err)
	return violations
}
