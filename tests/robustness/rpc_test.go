package robustness

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/claimlock/claimlock/tests/robustness/gen/claimlock/v1"
	"github.com/claimlock/claimlock/tests/robustness/history"
)

// send makes one attempt, starting at the given time, and stores its result in op. An unexpected outcome is left
// empty, which the model rejects. Complete omits the receipt, which would hide a lost claim.
func send(ctx context.Context, api pb.CoordinationServiceClient, op *history.Operation, start time.Duration) error {
	result := func(ok bool, lost *pb.Lost) {
		if ok {
			op.Outcome = history.OK
		} else if lost != nil {
			op.Outcome, op.Other = history.Lost, lost.Reason.String()
		}
	}
	leased := func(lease interface {
		GetFencingToken() int64
		GetLeaseLeft() *durationpb.Duration
	}, lost *pb.Lost) {
		if result(lease.GetFencingToken() > 0, lost); op.Outcome == history.OK {
			op.Fence, op.Expiry = lease.GetFencingToken(), start+op.Waited+lease.GetLeaseLeft().AsDuration()
		}
	}
	name, token, lease := op.Key.Name, op.Token, durationpb.New(op.Lease)
	switch {
	case op.Action == history.Acquire && op.Key.Lock:
		r, err := api.AcquireLock(ctx, &pb.AcquireLockRequest{
			Resource: name, LockToken: token, Holder: token, Lease: lease, Wait: durationpb.New(op.Wait),
		})
		op.Waited = r.GetAcquired().GetWaited().AsDuration()
		leased(r.GetAcquired(), r.GetLost())
		if held := r.GetHeld(); held != nil {
			op.Outcome = history.Held
			for _, h := range held.Holders {
				op.Other += h.Holder // Two holders match no token, so the model rejects them.
			}
		}
		return err
	case op.Action == history.Acquire:
		r, err := api.Claim(ctx, &pb.ClaimRequest{Key: name, Operation: "test", ClaimToken: token, Holder: token, Lease: lease})
		leased(r.GetClaimed(), r.GetLost())
		if held := r.GetInFlight(); held != nil {
			op.Outcome, op.Other = history.Held, held.Holder
		} else if replay := r.GetReplay(); replay != nil {
			op.Outcome, op.Other = history.Replay, string(replay.GetResponse().GetBody())
		}
		return err
	case op.Action == history.Renew && op.Key.Lock:
		r, err := api.RenewLock(ctx, &pb.RenewLockRequest{Resource: name, LockToken: token})
		leased(r.GetRenewed(), r.GetLost())
		return err
	case op.Action == history.Renew:
		r, err := api.RenewClaim(ctx, &pb.RenewClaimRequest{Key: name, ClaimToken: token})
		leased(r.GetRenewed(), r.GetLost())
		return err
	case op.Action == history.Release && op.Key.Lock:
		r, err := api.ReleaseLock(ctx, &pb.ReleaseLockRequest{Resource: name, LockToken: token})
		result(r.GetReleased() != nil, r.GetLost())
		return err
	case op.Action == history.Release:
		r, err := api.Abandon(ctx, &pb.AbandonRequest{Key: name, ClaimToken: token})
		result(r.GetAbandoned() != nil, r.GetLost())
		return err
	default:
		r, err := api.Complete(ctx, &pb.CompleteRequest{Key: name, ClaimToken: token, Response: &pb.StoredResponse{Body: []byte(token)}})
		result(r.GetCompleted() != nil, r.GetLost())
		return err
	}
}

// stream is the KeepAlive stream of one grant.
type stream struct {
	pb.CoordinationService_KeepAliveClient
	server   int
	requests int64
	cancel   func()
}

func (r *recorder) closeStream(token string) {
	if s, ok := r.streams.LoadAndDelete(token); ok {
		s.(*stream).cancel()
	}
}

// sendOnStream is send for KeepAlive. A loss notification counts as the response to the next renewal.
func (r *recorder) sendOnStream(ctx context.Context, server int, op *history.Operation, start time.Duration) (err error) {
	open, _ := r.streams.Load(op.Token)
	s, _ := open.(*stream)
	if s == nil || s.server != server || op.Retries > 0 {
		r.closeStream(op.Token)
		streamCtx, cancel := context.WithCancel(r.t.Context())
		s = &stream{server: server, cancel: cancel}
		r.streams.Store(op.Token, s)
		defer context.AfterFunc(ctx, cancel)()
		if s.CoordinationService_KeepAliveClient, err = r.apis[server].KeepAlive(streamCtx); err != nil {
			return err
		}
	}
	defer context.AfterFunc(ctx, s.cancel)()
	ref := &pb.LeaseRef{Kind: &pb.LeaseRef_Claim{Claim: &pb.ClaimRef{Key: op.Key.Name, ClaimToken: op.Token}}}
	if op.Key.Lock {
		ref.Kind = &pb.LeaseRef_Lock{Lock: &pb.LockRef{Resource: op.Key.Name, LockToken: op.Token}}
	}
	s.requests++
	s.Send(&pb.KeepAliveRequest{RequestId: s.requests, LeaseRef: ref}) // Recv returns the cause of a failure.
	response, err := s.Recv()
	switch renewed := response.GetRenewed(); {
	case renewed != nil && response.RequestId == s.requests:
		op.Outcome, op.Fence, op.Expiry = history.OK, renewed.FencingToken, start+renewed.LeaseLeft.AsDuration()
	case response.GetLost() != nil:
		op.Outcome, op.Other = history.Lost, response.GetLost().Reason.String()
	case response.GetUnavailable() != nil:
		return status.Error(codes.Unavailable, "the store is unavailable")
	case err == nil:
		return status.Errorf(codes.Unknown, "unexpected response: %v", response)
	}
	return err
}
