package robustness

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/claimlock/claimlock/tests/robustness/gen/claimlock/v1"
	"github.com/claimlock/claimlock/tests/robustness/history"
)

// invoker carries the generated stubs' unary calls over another transport.
type invoker func(ctx context.Context, method string, request, reply proto.Message) error

func (i invoker) Invoke(ctx context.Context, method string, request, reply any, _ ...grpc.CallOption) error {
	return i(ctx, method, request.(proto.Message), reply.(proto.Message))
}

func (invoker) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, status.Error(codes.Unimplemented, "this transport has no streams")
}

// timeLeft returns a valid timeout for a context with a deadline.
func timeLeft(ctx context.Context) time.Duration {
	end, _ := ctx.Deadline()
	return max(time.Until(end), time.Millisecond)
}

// send makes one attempt, starting at the given time, and stores its result in op. An unexpected outcome is left
// empty, which the model rejects. Complete omits the receipt, which would hide a lost claim.
func send(ctx context.Context, conn grpc.ClientConnInterface, op *history.Operation, start time.Duration, padding int) error {
	api := pb.NewCoordinationServiceClient(conn)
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
	name, token, lease, wait := op.Key.Name, op.Token, durationpb.New(op.Lease), durationpb.New(op.Wait)
	switch {
	case op.Action == history.Acquire && op.Key.Lock:
		request := &pb.AcquireLockRequest{Resource: name, LockToken: token, Holder: token, Lease: lease, Wait: wait}
		if op.Shared {
			request.Mode, request.MaxHolders = pb.LockMode_LOCK_MODE_SHARED, int32(op.Key.MaxHolders)
		}
		r, err := api.AcquireLock(ctx, request)
		op.Waited = r.GetAcquired().GetWaited().AsDuration()
		leased(r.GetAcquired(), r.GetLost())
		if held := r.GetHeld(); held != nil {
			op.Outcome = history.Held
			for _, h := range held.Holders {
				op.Other += h.Holder + " "
			}
		}
		return err
	case op.Action == history.Acquire:
		request := &pb.ClaimRequest{Key: name, Operation: "test", ClaimToken: token, Holder: token, Lease: lease, Wait: wait}
		request.OnLeaseOver = pb.LeaseOverPolicy_LEASE_OVER_POLICY_TAKE_OVER
		if op.Key.MarkUncertain {
			request.OnLeaseOver = pb.LeaseOverPolicy_LEASE_OVER_POLICY_MARK_UNCERTAIN
		}
		r, err := api.Claim(ctx, request)
		leased(r.GetClaimed(), r.GetLost())
		if held := r.GetInFlight(); held != nil {
			op.Outcome, op.Other = history.Held, held.Holder
		} else if replay := r.GetReplay(); replay != nil {
			op.Outcome, op.Other = history.Replay, unpadded(string(replay.GetResponse().GetBody()), padding)
		} else if uncertain := r.GetUncertain(); uncertain != nil {
			op.Outcome, op.Other = history.Uncertain, uncertain.Holder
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
	case op.Action == history.Release, op.Action == history.GiveUp:
		request := &pb.AbandonRequest{Key: name, ClaimToken: token}
		if op.Action == history.GiveUp {
			request.Effect = pb.AbandonEffect_ABANDON_EFFECT_UNKNOWN
		}
		r, err := api.Abandon(ctx, request)
		result(r.GetAbandoned() != nil, r.GetLost())
		return err
	default:
		response := &pb.StoredResponse{Body: []byte(padded(token, padding))}
		r, err := api.Complete(ctx, &pb.CompleteRequest{Key: name, ClaimToken: token, Response: response})
		result(r.GetCompleted() != nil, r.GetLost())
		return err
	}
}

// padded repeats the token, so that a part of another response cannot compare equal.
func padded(token string, padding int) string {
	return token + strings.Repeat(" "+token, padding/(len(token)+1))
}

// unpadded returns the token of an intact response, and any other response unchanged.
func unpadded(body string, padding int) string {
	if token, _, _ := strings.Cut(body, " "); body == padded(token, padding) {
		return token
	}
	return body
}

// sendAsOperator is send for AdminService.
func sendAsOperator(ctx context.Context, conn grpc.ClientConnInterface, op *history.Operation) error {
	api, outcomes := pb.NewAdminServiceClient(conn), map[bool]history.Outcome{true: history.OK, false: history.Refused}
	request := &pb.ResolveClaimRequest{Key: op.Key.Name, FencingToken: op.Fence, Reason: "test"}
	switch op.Action {
	case history.Force:
		r, err := api.ForceReleaseLock(ctx, &pb.ForceReleaseLockRequest{Resource: op.Key.Name, FencingToken: op.Fence, Reason: "test"})
		op.Outcome = outcomes[r.GetReleasedHolders() > 0]
		return err
	case history.Resolve:
		request.Resolution = &pb.ResolveClaimRequest_Complete{Complete: &pb.StoredResponse{Body: []byte(op.OperatorResponse())}}
	case history.Forget:
		request.Resolution = &pb.ResolveClaimRequest_Forget{Forget: &pb.Forget{}}
	case history.Erase:
		request.Resolution = &pb.ResolveClaimRequest_EraseResponse{EraseResponse: &pb.EraseResponse{}}
	}
	r, err := api.ResolveClaim(ctx, request)
	op.Outcome = outcomes[r.GetResolved()]
	return err
}

// stream is the KeepAlive stream of one grant.
type stream struct {
	pb.CoordinationService_KeepAliveClient
	conn     *grpc.ClientConn
	requests int64
	cancel   func()
}

func (r *recorder) closeStream(token string) {
	if s, ok := r.streams.LoadAndDelete(token); ok {
		s.(*stream).cancel()
	}
}

// sendOnStream is send for KeepAlive. A loss notification counts as the response to the next renewal.
// With an ending, the stream lasts only for this attempt.
func (r *recorder) sendOnStream(ctx context.Context, conn *grpc.ClientConn, op *history.Operation, ending string) (err error) {
	start, lifetime := r.now(), r.t.Context()
	if ending != "" {
		lifetime = ctx
	}
	open, _ := r.streams.Load(op.Token)
	s, _ := open.(*stream)
	var streamCtx context.Context
	if s == nil || s.conn != conn || op.Retries > 0 {
		r.closeStream(op.Token)
		s = &stream{conn: conn}
		streamCtx, s.cancel = context.WithCancel(lifetime)
		r.streams.Store(op.Token, s)
	}
	stop := context.AfterFunc(ctx, s.cancel)
	defer func() {
		// A cancellation that races the response still ends the stream, and so its end_on_close lease.
		if !stop() && err == nil && op.Ending == "" {
			op.Ending = cancelled
		}
	}()
	if streamCtx != nil {
		if s.CoordinationService_KeepAliveClient, err = pb.NewCoordinationServiceClient(conn).KeepAlive(streamCtx); err != nil {
			return err
		}
	}
	ref := &pb.LeaseRef{Kind: &pb.LeaseRef_Claim{Claim: &pb.ClaimRef{Key: op.Key.Name, ClaimToken: op.Token}}}
	if op.Key.Lock {
		ref.Kind = &pb.LeaseRef_Lock{Lock: &pb.LockRef{Resource: op.Key.Name, LockToken: op.Token}}
	}
	s.requests++
	s.Send(&pb.KeepAliveRequest{RequestId: s.requests, LeaseRef: ref, EndOnClose: op.EndOnClose}) // Recv returns the cause of a failure.
	if ending == halfClose {
		s.CloseSend()
	}
	response, err := s.Recv()
	switch renewed := response.GetRenewed(); {
	case renewed != nil && response.RequestId == s.requests:
		op.Outcome, op.Fence, op.Expiry = history.OK, renewed.FencingToken, start+renewed.LeaseLeft.AsDuration()
	case response.GetLost() != nil:
		op.Outcome, op.Other = history.Lost, response.GetLost().Reason.String()
	case response.GetUnavailable() != nil:
		return status.Error(codes.Unavailable, "the store is unavailable")
	case response.GetDraining() != nil:
		return status.Error(codes.Unavailable, "the stream is draining")
	case err == nil:
		return status.Errorf(codes.Unknown, "unexpected response: %v", response)
	}
	return streamError(err)
}
