package claimlock

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"strconv"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
)

// ticketPattern is the same in every client: lock1:TENANT:MODE:LEASE_MS:TOKEN:RESOURCE.
var ticketPattern = regexp.MustCompile(`^lock1:([A-Za-z0-9._-]{0,64}):(exclusive|shared):([1-9][0-9]{0,7}):([A-Za-z0-9_-]{16,64}):([ -~]{1,255})$`)

// HandOver gives up a lock with a [LockOptions.FixedLease] without releasing it, and returns a ticket for [Client.AdoptLock].
// It makes no call. Afterwards, [Lock.Release] does nothing, and the other methods report [LossReleased].
// The ticket contains the lock's token, so do not log it.
func (l *Lock) HandOver() (ticket string, err error) {
	if !l.lease.fixed {
		return "", invalidArgument("HandOver needs a lock with FixedLease")
	}
	l.lease.client.mu.Lock()
	defer l.lease.client.mu.Unlock()
	if l.lease.checkLocked(); l.lease.loss != nil {
		return "", l.lease.loss
	}
	l.lease.loss = errHandedOver
	l.lease.stopLocked()
	l.disown(errHandedOver)

	mode := "exclusive"
	if l.shared {
		mode = "shared"
	}
	tenant, ref := cmp.Or(l.tenant, l.lease.ref.Tenant), l.lease.ref.GetLock()
	leaseMillis := (l.lease.duration + time.Millisecond - 1).Milliseconds()
	return fmt.Sprintf("lock1:%s:%s:%d:%s:%s", tenant, mode, leaseMillis, ref.LockToken, ref.Resource), nil
}

// AdoptLock renews the lock of a ticket from [Lock.HandOver], or from another language's client, and returns it with a
// fixed lease. It returns [ErrLeaseLost] if the lock is no longer held, and never releases it after a failure. ctx limits
// only the call. A ticket can be adopted more than once, so deduplicate the message that carries it first.
func (c *Client) AdoptLock(ctx context.Context, ticket string) (*Lock, error) {
	fields := ticketPattern.FindStringSubmatch(ticket)
	if fields == nil {
		return nil, invalidArgument("the lock ticket is malformed; pass the result of HandOver unchanged")
	}
	leaseMillis, _ := strconv.Atoi(fields[3]) // The pattern admits at most eight digits.
	l := &Lock{Token: fields[4], tenant: cmp.Or(fields[1], c.tenant), shared: fields[2] == "shared"}
	l.lease = &lease{
		client:   c,
		ref:      &pb.LeaseRef{Tenant: l.tenant, Kind: &pb.LeaseRef_Lock{Lock: &pb.LockRef{Resource: fields[5], LockToken: l.Token}}},
		duration: time.Duration(leaseMillis) * time.Millisecond,
		fixed:    true,
	}
	err := c.acquire(ctx, acquisition{
		hold: func(g grant) bool { return l.hold(ctx, context.Background(), g) },
		send: func(ctx context.Context, _ *durationpb.Duration) (grant, error) {
			sent, response, err := l.sendRenewal(ctx, 0)
			renewed := response.GetRenewed()
			l.FencingToken = renewed.GetFencingToken()
			return grant{sent, renewed.GetLeaseLeft().AsDuration()}, outcomeError("RenewLock", err, renewed != nil, response.GetLost())
		},
	})
	if err != nil {
		return nil, err
	}
	return l.withValues(ctx), nil
}
