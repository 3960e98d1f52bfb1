package claimlock

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
)

const (
	maxReopenDelay = 30 * time.Second
	// An unresponsive stream stays open this long, so that its EndOnClose leases can move to a new one.
	streamCloseDelay = 3 * time.Second
)

// keepAlive is the state of the stream that all of a client's leases share.
type keepAlive struct {
	current  *stream
	failures backoff // Streams that ended since the last response.
	reopenAt time.Time
}

// A stream is one KeepAlive RPC. Its mutable fields are guarded by client.mu.
type stream struct {
	client   *Client
	cancel   context.CancelFunc
	requests chan *pb.KeepAliveRequest
	done     chan struct{}

	channel   *channel
	responded bool
	lastID    int64
	pending   map[int64]pendingRenewal
	leases    map[leaseName]*lease
}

type pendingRenewal struct {
	lease   *lease
	sent    time.Time
	tied    bool // The request had end_on_close.
	late    bool // It has timed out. Its response still extends the lease, because the fallback may be slower.
	renewed chan bool
}

// A leaseName omits the tenant, which the server may fill in.
type leaseName struct{ resource, scope, key, token string }

func nameOf(ref *pb.LeaseRef) leaseName {
	lock, claim := ref.GetLock(), ref.GetClaim()
	return leaseName{lock.GetResource(), claim.GetScope(), claim.GetKey(), lock.GetLockToken() + claim.GetClaimToken()}
}

// renewOnStream reports whether the lease was renewed within the timeout.
func (c *Client) renewOnStream(ctx context.Context, l *lease, timeout time.Duration) bool {
	c.mu.Lock()
	s := c.streamLocked()
	if s == nil || l.stopped {
		c.mu.Unlock()
		return false
	}
	// The first renewal on a stream omits end_on_close, so that a stream that fails to open cannot end the lease.
	p := pendingRenewal{lease: l, sent: time.Now(), tied: l.endOnClose && l.stream == s, renewed: make(chan bool, 1)}
	if p.tied && l.cutoff.IsZero() {
		l.tieLocked(p.sent)
	}
	s.lastID++
	request := &pb.KeepAliveRequest{RequestId: s.lastID, LeaseRef: l.ref, Lease: optionalDuration(l.duration), EndOnClose: p.tied}
	s.pending[request.RequestId] = p
	c.mu.Unlock()

	timer := time.NewTimer(timeout)
	for requests := s.requests; ; {
		select {
		case requests <- request:
			requests = nil
		case renewed := <-p.renewed:
			return renewed
		case <-s.done:
			return false
		case <-ctx.Done():
			return false
		case <-timer.C:
			c.mu.Lock()
			defer c.mu.Unlock()
			p.late = true
			s.pending[request.RequestId] = p
			if s.retireLocked() {
				c.renewals.retire(s.channel)
				time.AfterFunc(streamCloseDelay, s.cancel)
			}
			return false
		}
	}
}

// streamLocked returns the current stream, or opens one. It returns nil while backing off.
func (c *Client) streamLocked() *stream {
	k := &c.keepAlive
	if k.current == nil && c.closing.Err() == nil && !time.Now().Before(k.reopenAt) {
		ctx, cancel := context.WithCancel(c.closed)
		s := &stream{
			client:   c,
			cancel:   cancel,
			requests: make(chan *pb.KeepAliveRequest, 1024),
			done:     make(chan struct{}),
			pending:  map[int64]pendingRenewal{},
			leases:   map[leaseName]*lease{},
		}
		k.current = s
		c.loops.Go(func() {
			defer cancel()
			if err := s.run(ctx); err != nil {
				s.end(err)
			}
		})
	}
	return k.current
}

// run returns nil if the server drained the stream, and has then ended it.
func (s *stream) run(ctx context.Context) error {
	c := s.client
	credentials := c.credentials.get(0)
	ch, err := c.renewals.get(credentials.tls)
	if err != nil {
		return err
	}
	defer c.renewals.put(ch)
	c.mu.Lock()
	s.channel = ch
	c.mu.Unlock()
	rpc, err := pb.NewCoordinationServiceClient(ch).KeepAlive(credentials.outgoing(ctx, true))
	if err != nil {
		return err
	}
	c.loops.Go(func() {
		for {
			select {
			case request := <-s.requests:
				_ = rpc.Send(request) // Recv returns the error.
			case <-s.done:
				return
			}
		}
	})
	for {
		response, err := rpc.Recv()
		if err != nil {
			return err
		}
		if response.GetDraining() != nil {
			s.end(nil)
			// Wait for the status that follows: cancelling the stream would make its span an error.
			defer time.AfterFunc(streamCloseDelay, s.cancel).Stop()
			_, _ = rpc.Recv()
			return nil
		}
		s.receive(response)
	}
}

func (s *stream) receive(response *pb.KeepAliveResponse) {
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	s.responded = true
	p, ok := s.pending[response.RequestId]
	if !ok {
		if l := s.leases[nameOf(response.LeaseRef)]; l != nil && response.GetLost() != nil {
			l.endLocked(response.GetLost())
		}
		return
	}
	delete(s.pending, response.RequestId)
	l := p.lease
	renewed := l.applyLocked(p.sent, response) == nil
	p.renewed <- renewed
	switch {
	case l.stopped, p.late:
	case p.tied: // Any response shows that the connection works.
		l.checkLocked()
		l.tieLocked(p.sent)
	case renewed:
		l.stream, s.leases[nameOf(l.ref)] = s, l
		if l.endOnClose {
			l.untieLocked()
			l.renewNow()
		}
	}
}

// detachLocked is best effort: the server also drops ended leases periodically.
func (s *stream) detachLocked(l *lease) {
	if name := nameOf(l.ref); s.leases[name] == l {
		delete(s.leases, name)
		// An EndOnClose lease stays attached, so that it still ends with the process if its release fails.
		if !l.endOnClose {
			s.lastID++
			select {
			case s.requests <- &pb.KeepAliveRequest{RequestId: s.lastID, LeaseRef: l.ref, Detach: true}:
			default:
			}
		}
	}
}

// retireLocked moves the leases to a new stream. It returns false if that has already happened.
func (s *stream) retireLocked() bool {
	k := &s.client.keepAlive
	if k.current != s {
		return false
	}
	k.current = nil
	if s.responded {
		k.failures = 0
	} else {
		k.reopenAt = time.Now().Add(k.failures.next(maxReopenDelay))
	}
	for _, l := range s.leases {
		l.renewNow()
	}
	return true
}

func (s *stream) end(err error) {
	// The server keeps EndOnClose leases if it drains the stream, or if the credential has become invalid.
	graceful := err == nil
	if !graceful {
		failure := rpcError(err)
		graceful = failure.Reason == "DRAINING" || failure.Code == codes.Unauthenticated && failure.Reason == "CREDENTIAL_INVALID"
	}
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	s.retireLocked()
	close(s.done)
	for _, l := range s.leases {
		if l.stream != s {
			continue
		}
		l.stream = nil
		if graceful {
			l.untieLocked()
		} else if !l.cutoff.IsZero() {
			// Only the lock delay excludes other holders now.
			l.cutoff = l.contact.Add(l.lockDelay)
			l.checkLocked()
		}
	}
}
