package claimlock

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
)

const transferLockMethod = "/claimlock.v1.CoordinationService/TransferLock" // Not in the stubs; see buf.gen.yaml.

// ticketPattern is the same in every client: lock1:TENANT:MODE:LEASE_MS:TOKEN:RESOURCE.
var ticketPattern = regexp.MustCompile(`^lock1:([A-Za-z0-9._-]{0,64}):(exclusive|shared):([1-9][0-9]{0,7}):([A-Za-z0-9_-]{16,64}):([ -~]{1,255})$`)

// HandOver gives up a lock with a [LockOptions.FixedLease] without releasing it, and returns a ticket for [Client.AdoptLock].
// It makes no call. Afterwards, [Lock.Release] does nothing, and the other methods report [LossReleased].
// The ticket contains the lock's token, so do not log it.
func (l *Lock) HandOver() (ticket string, err error) {
	if !l.lease.fixed {
		return "", invalidArgument("HandOver needs a lock acquired with FixedLease, or adopted without Renew")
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

// AdoptOptions configure an adoption. Holder and Lease are as in [LockOptions], but the default Lease is the ticket's.
type AdoptOptions struct {
	Holder string
	Lease  time.Duration
	Renew  bool // Renews the lock in the background until it is released. By default, its lease stays fixed.
}

// AdoptLock takes over the lock of a ticket from [Lock.HandOver], or from another language's client, with a new token,
// a higher fencing token and a fixed lease. ctx limits only the call.
//
// It returns [ErrLeaseLost] if the ticket no longer holds the lock, with [LossAdopted] if another caller was first. After
// any other error, the transfer is rolled back, so that the ticket can be adopted again.
func (c *Client) AdoptLock(ctx context.Context, ticket string) (*Lock, error) {
	return c.AdoptLockWith(ctx, ticket, AdoptOptions{})
}

// AdoptLockWith is [Client.AdoptLock] with options.
func (c *Client) AdoptLockWith(ctx context.Context, ticket string, options AdoptOptions) (*Lock, error) {
	fields := ticketPattern.FindStringSubmatch(ticket)
	if fields == nil {
		return nil, invalidArgument("the lock ticket is malformed; pass the result of HandOver unchanged")
	}
	leaseMillis, _ := strconv.Atoi(fields[3]) // The pattern admits at most eight digits.
	duration := cmp.Or(options.Lease, time.Duration(leaseMillis)*time.Millisecond)
	request := &pb.TransferLockRequest{
		Tenant: cmp.Or(fields[1], c.tenant), Resource: fields[5], FromLockToken: fields[4], LockToken: rand.Text(),
		Holder: cmp.Or(options.Holder, defaultHolder), Lease: durationpb.New(duration),
	}
	_, request.DefaultLockDelay = LockOptions{FixedLease: !options.Renew}.delays()
	l := &Lock{Token: request.LockToken, shared: fields[2] == "shared"}
	l.lease = &lease{
		client:     c,
		ref:        &pb.LeaseRef{Tenant: request.Tenant, Kind: &pb.LeaseRef_Lock{Lock: &pb.LockRef{Resource: request.Resource, LockToken: l.Token}}},
		duration:   duration,
		fixed:      !options.Renew,
		renewUnary: func(ctx context.Context) error { return l.renew(ctx, 0) },
	}
	err := c.acquire(ctx, acquisition{
		hold: func(g grant) bool { return l.hold(ctx, context.Background(), g) },
		send: func(ctx context.Context, _ *durationpb.Duration) (grant, error) { return l.transfer(ctx, request) },
		// ReleaseLock would free the lock for a waiter.
		rollback: func(ctx context.Context) error {
			rollback := proto.CloneOf(request)
			rollback.RollBack = true
			_, err := c.call(ctx, transferLockMethod, rollback, new(pb.TransferLockResponse))
			return err
		},
	})
	if err != nil {
		return nil, err
	}
	return l.withValues(ctx), nil
}

func (l *Lock) transfer(ctx context.Context, request *pb.TransferLockRequest) (grant, error) {
	var response pb.TransferLockResponse
	sent, err := l.lease.client.call(ctx, transferLockMethod, request, &response)
	if failure, ok := errors.AsType[*RPCError](err); ok && failure.Code == codes.Unimplemented {
		failure.Message = "adopting a lock needs TransferLock: upgrade the server to 0.8.0, or check that the endpoint is its gRPC port"
	}
	acquired := response.GetAcquired()
	if err := outcomeError("TransferLock", err, acquired != nil, response.GetLost()); err != nil {
		return grant{}, err
	}
	g := grant{sent, acquired.LeaseLeft.AsDuration()}
	// After a first late grant, the request is repeated for a fresh lease.
	if isRepeat := l.FencingToken != 0; isRepeat && time.Now().After(g.expiry()) {
		return grant{}, &LeaseLostError{Reason: LossNotRenewed, Detail: "the lease expired before the adoption was confirmed"}
	}
	l.FencingToken, l.tenant = acquired.FencingToken, acquired.GetTenant()
	return g, nil
}
