package claimlock_test

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/internal/testserver"
)

func queueLength(t *testing.T, client *claimlock.Client, resource string) int {
	t.Helper()
	_, err := client.TryLock(t.Context(), resource, claimlock.LockOptions{})
	held, ok := errors.AsType[*claimlock.LockHeldError](err)
	if !ok {
		t.Fatalf("got %v, want LockHeldError", err)
	}
	return held.QueueLength
}

func TestHoldersTakeTurnsWhileStreamsRotate(t *testing.T) {
	t.Parallel()
	server := testserver.New(t, "--max-stream-duration=1s")
	client := newClient(t, claimlock.Config{Endpoint: server.Endpoint})
	var (
		workers       sync.WaitGroup
		inside, fence atomic.Int64
	)
	until := time.Now().Add(2500 * time.Millisecond)
	for i := range 8 {
		workers.Go(func() {
			for time.Now().Before(until) {
				err := client.WithLock(t.Context(), "r", claimlock.LockOptions{EndOnClose: i%2 == 0}, func(_ context.Context, lock *claimlock.Lock) error {
					defer inside.Add(-1)
					if inside.Add(1) != 1 || fence.Swap(lock.FencingToken) >= lock.FencingToken {
						return errors.New("two holders, or a fencing token that did not increase")
					}
					time.Sleep(5 * time.Millisecond)
					return nil
				})
				if err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	workers.Wait()
}

func TestContextLimitsOnlyTheWait(t *testing.T) {
	client, resource := newClient(t, claimlock.Config{}), rand.Text()
	ctx, cancel := context.WithCancel(t.Context())
	lock, err := client.Lock(ctx, resource, claimlock.LockOptions{})
	cancel()
	must(t, err)
	must(t, lock.Context().Err())

	short, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	if _, err := client.Lock(short, resource, claimlock.LockOptions{}); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v, want DeadlineExceeded", err)
	}

	// A deferred release often has a cancelled context.
	_, _ = lock.Release(ctx)
	if !errors.Is(lock.Err(), claimlock.ErrLeaseLost) {
		t.Errorf("got %v after the release, want ErrLeaseLost", lock.Err())
	}
	_, err = client.Lock(t.Context(), resource, claimlock.LockOptions{Wait: 10 * time.Second})
	must(t, err)
}

func TestWithLockReleasesAfterAPanic(t *testing.T) {
	client, resource := newClient(t, claimlock.Config{}), rand.Text()
	if !panics(func() {
		_ = client.WithLock(t.Context(), resource, claimlock.LockOptions{}, func(context.Context, *claimlock.Lock) error { panic("bug") })
	}) {
		t.Error("the panic did not propagate")
	}
	_, err := client.TryLock(t.Context(), resource, claimlock.LockOptions{})
	must(t, err)
}

func TestCallsAreNotBlockedByMoreWaitersThanAConnectionHolds(t *testing.T) {
	const waiters, resources = 1100, 4
	client, observer := newClient(t, claimlock.Config{}), newClient(t, claimlock.Config{})
	var group sync.WaitGroup
	defer group.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for range resources {
		resource := rand.Text()
		_, err := observer.Lock(ctx, resource, claimlock.LockOptions{})
		must(t, err)
		for range waiters / resources {
			group.Go(func() { _, _ = client.Lock(ctx, resource, claimlock.LockOptions{}) })
		}
		eventually(t, "the waiters", waiters/resources, func() int { return queueLength(t, observer, resource) })
	}
	must(t, client.WithLock(ctx, rand.Text(), claimlock.LockOptions{}, func(context.Context, *claimlock.Lock) error { return nil }))
}

// The server may end such a lease long before it expires, and gRPC's pings take 10 s to notice a silent server.
func TestEndOnCloseLockIsLostWithItsConnection(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		interrupt func(*testserver.Server, net.Conn) error
		within    time.Duration
	}{
		"unresponsive": {func(s *testserver.Server, _ net.Conn) error { return s.Process.Signal(syscall.SIGSTOP) }, 4500 * time.Millisecond},
		"closed":       {func(_ *testserver.Server, conn net.Conn) error { return conn.Close() }, time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server := testserver.New(t)
			var last atomic.Value
			dialer := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
				conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
				if err == nil {
					last.Store(conn)
				}
				return conn, err
			})
			client := newClient(t, claimlock.Config{Endpoint: server.Endpoint, DialOptions: []grpc.DialOption{dialer}})
			lock, err := client.Lock(t.Context(), "r", claimlock.LockOptions{Lease: time.Hour, EndOnClose: true})
			must(t, err)
			time.Sleep(2500 * time.Millisecond) // Past the first heartbeat.
			must(t, lock.Err())
			must(t, test.interrupt(server, last.Load().(net.Conn)))
			select {
			case <-lock.Context().Done():
			case <-time.After(test.within):
				t.Error("the loss was not reported in time")
			}
		})
	}
}

func TestLeasesEndWithTheirWork(t *testing.T) {
	t.Parallel()
	for name, held := range map[string]bool{"cancelled": false, "closed": false, "closed while running": true} {
		var released atomic.Int32
		config := withHook(func(_ context.Context, method string) error {
			if method == "Abandon" || method == "ReleaseLock" {
				released.Add(1)
			}
			return nil
		})
		client, other, key := newClient(t, config), newClient(t, claimlock.Config{}), rand.Text()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		started, returned := make(chan struct{}), make(chan error, 1)
		go func() {
			returned <- client.WithLock(ctx, key, claimlock.LockOptions{}, func(work context.Context, _ *claimlock.Lock) error {
				_, _, err := claimlock.Do(work, client, claimlock.Request{Key: key, OnLeaseOver: claimlock.TakeOver}, func(work context.Context, _ *claimlock.Claim) (int, error) {
					close(started)
					if <-work.Done(); held {
						<-ctx.Done()
					}
					return 0, work.Err()
				})
				return err
			})
		}()
		var wait time.Duration
		if <-started; name == "cancelled" {
			cancel()
			wait = 10 * time.Second // Slow calls continue in the background. The leases are 30 s.
			if <-returned; released.Load() != 2 {
				t.Error("returned before sending Abandon and ReleaseLock")
			}
		} else if err := client.Close(); (err != nil) != held {
			t.Errorf("%s: Close returned %v", name, err)
		}
		_, lockErr := other.Lock(t.Context(), key, claimlock.LockOptions{Wait: cmp.Or(wait, claimlock.NoWait)})
		_, _, claimErr := other.Begin(t.Context(), claimlock.Request{Key: key, Wait: wait, OnLeaseOver: claimlock.TakeOver})
		if (lockErr != nil) != held || (claimErr != nil) != held {
			t.Errorf("%s: got %v and %v", name, lockErr, claimErr)
		}
	}
}

func TestWithLockAll(t *testing.T) {
	t.Parallel()
	client := newClient(t, claimlock.Config{})
	resources, options := make([]claimlock.Resource, 1001), claimlock.LockOptions{Wait: claimlock.NoWait}
	for i := range resources {
		resources[i].Name = rand.Text()
	}
	work := func(context.Context, *claimlock.LockGroup) error { panic("work") }
	if client.WithLockAll(t.Context(), resources, options, work) == nil {
		t.Error("1,001 resources were accepted")
	}
	for range 2 { // The second round needs the first to have released.
		if !panics(func() { must(t, client.WithLockAll(t.Context(), resources[:1000], options, work)) }) {
			t.Error("the work's panic was swallowed")
		}
	}
}

func TestNameThatIsNotUTF8(t *testing.T) {
	client, name := newClient(t, claimlock.Config{}), "Zo\xeb"
	_, lockErr := client.TryLock(t.Context(), name, claimlock.LockOptions{})
	_, leaderErr := client.Leader(t.Context(), name)
	for _, err := range []error{lockErr, leaderErr} {
		if e, ok := errors.AsType[*claimlock.RPCError](err); !ok || e.Code != codes.InvalidArgument || !strings.Contains(e.Message, "UTF-8") {
			t.Errorf("got %v, want InvalidArgument that names UTF-8", err)
		}
	}
}

func TestElectionEndsWithDeadline(t *testing.T) {
	t.Parallel()
	client, name, unexpected := newClient(t, claimlock.Config{}), rand.Text(), func(err error) { t.Error(err) }
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	var last error
	err := client.Lead(ctx, name, claimlock.LeadOptions{OnError: unexpected}, func(ctx context.Context, _ int64) error {
		states := client.Observe(ctx, name, claimlock.ObserveOptions{OnError: unexpected})
		for range states {
			break // Panics if the iterator continues.
		}
		for _, last = range states {
		}
		return last
	})
	if !errors.Is(err, context.DeadlineExceeded) || !errors.Is(last, context.DeadlineExceeded) {
		t.Errorf("Lead returned %v and Observe %v, want DeadlineExceeded", err, last)
	}
}

func TestLeadReportsOnlyTheWorkErrorAtClose(t *testing.T) {
	t.Parallel()
	client, failure, reported := newClient(t, claimlock.Config{}), errors.New("flush failed"), []error{}
	options := claimlock.LeadOptions{OnError: func(err error) { reported = append(reported, err) }}
	_ = client.Lead(t.Context(), rand.Text(), options, func(ctx context.Context, _ int64) error {
		go client.Close()
		<-ctx.Done()
		return failure
	})
	if len(reported) != 1 || reported[0] != failure {
		t.Errorf("reported %v, want only %v", reported, failure)
	}
}
