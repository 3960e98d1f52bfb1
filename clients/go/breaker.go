package claimlock

import (
	"context"
	"crypto/rand"
	"errors"
	"sync"
	"time"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
)

const (
	// probeWait is how long after a probe's start requests still wait for its result.
	probeWait = 250 * time.Millisecond
	// probeTimeout is short, so that the backoff between a probe's own retries does not delay recovery.
	probeTimeout = time.Second
)

// A breaker remembers an outage, so that requests that fail open do not each wait for the call timeout.
type breaker struct {
	mu     sync.Mutex
	outage error
	probe  context.Context // Done when requests should stop waiting for the running probe. Nil if there is none.
}

func (b *breaker) record(err error) {
	if e, ok := errors.AsType[*RPCError](err); ok && e.Message == shedMessage {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.outage = nil
	if errors.Is(err, ErrUnavailable) && !isOverload(err) {
		b.outage = err
	}
}

// knownOutage returns the last failure if the server still appears to be unavailable.
func (c *Client) knownOutage() error {
	b := &c.breaker
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.outage == nil {
		return nil
	}
	if b.probe == nil {
		if !c.enter(&c.loops) {
			return ErrClosed
		}
		var done context.CancelFunc
		b.probe, done = context.WithTimeout(context.Background(), probeWait)
		timeout := probeTimeout
		if errors.Is(b.outage, context.DeadlineExceeded) {
			timeout = c.timeout // A server that is only slow would otherwise stay marked as unavailable.
		}
		go func() {
			defer c.loops.Done()
			defer done()
			c.probe(timeout)
		}()
	}
	probe := b.probe
	b.mu.Unlock()
	<-probe.Done()
	b.mu.Lock()
	return b.outage
}

// probe renews a claim that does not exist, which reads the store and changes nothing.
func (c *Client) probe(timeout time.Duration) {
	ctx, cancel := context.WithTimeout(c.closing, timeout)
	defer cancel()
	request := &pb.RenewClaimRequest{Tenant: c.tenant, Key: rand.Text(), ClaimToken: rand.Text()}
	_, err := c.call(ctx, pb.CoordinationService_RenewClaim_FullMethodName, request, &pb.RenewClaimResponse{})
	b := &c.breaker
	b.mu.Lock()
	defer b.mu.Unlock()
	b.probe = nil
	if !errors.Is(err, ErrUnavailable) || isOverload(err) {
		b.outage = nil
	}
}
