package claimlock_test

import (
	"context"
	"crypto/rand"
	"errors"
	"runtime"
	"testing"
	"time"
	"weak"

	"go.uber.org/goleak"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

var fixedLease = claimlock.LockOptions{FixedLease: true, Lease: time.Minute}

func TestHandOverSurvivesCleanUp(t *testing.T) {
	client, worker := newClient(t, claimlock.Config{}), newClient(t, claimlock.Config{})
	var ticket string
	must(t, client.WithLock(t.Context(), rand.Text(), fixedLease, func(ctx context.Context, lock *claimlock.Lock) (err error) {
		ticket, err = lock.HandOver()
		if _, loss := lock.Renew(ctx, 0); !errors.Is(loss, claimlock.ErrLeaseLost) || context.Cause(lock.Context()) != loss {
			t.Errorf("got %v from Renew and %v from the lock's context, want the same loss", loss, context.Cause(lock.Context()))
		}
		return errors.Join(err, ctx.Err()) // The work needs its context to send the ticket.
	}))
	for range 2 { // The second adoption needs the first's deferred Release to have done nothing.
		func() {
			lock, err := worker.AdoptLock(t.Context(), ticket)
			must(t, err)
			defer func() {
				_, err := lock.Release(t.Context())
				must(t, err)
			}()
			ticket, err = lock.HandOver()
			must(t, err)
		}()
	}
}

func TestThrottleCostsNoGoroutineOrCall(t *testing.T) {
	client := newClient(t, withHook(func(_ context.Context, method string) error {
		if method != "AcquireLock" {
			t.Errorf("sent %s", method)
		}
		return nil
	}))
	throttle := func(lease time.Duration) *claimlock.Lock {
		lock, err := client.TryLock(t.Context(), rand.Text(), claimlock.LockOptions{FixedLease: true, Lease: lease})
		must(t, err)
		return lock
	}
	throttle(time.Minute) // Opens the connection.
	before := goleak.IgnoreCurrent()
	throttle(time.Minute)
	<-throttle(1200 * time.Millisecond).Context().Done() // Past the time of a first renewal.
	goleak.VerifyNone(t, before)

	start := time.Now()
	must(t, client.Close())
	if took := time.Since(start); took > time.Second {
		t.Errorf("Close took %v", took)
	}
}

func TestDroppedThrottleDoesNotRetainItsRequest(t *testing.T) {
	type requestKey struct{}
	client, request := newClient(t, claimlock.Config{}), new([100_000]byte)
	lock, err := client.TryLock(context.WithValue(t.Context(), requestKey{}, request), rand.Text(), fixedLease)
	must(t, err)
	if lock.Context().Value(requestKey{}) != request {
		t.Error("the lock's context lacks the caller's values")
	}
	retained := weak.Make(request)
	eventually(t, "the request to be collected", true, func() bool { runtime.GC(); return retained.Value() == nil })
}
