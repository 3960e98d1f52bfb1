package claimlock

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
	"github.com/claimlock/claimlock/clients/go/internal/httpmsg"
)

// A Claim is the right to do the work of one key. It is renewed until it is completed, abandoned or lost.
type Claim struct {
	// FencingToken is higher than that of every earlier attempt.
	FencingToken int64
	// Attempt starts at 1.
	Attempt int64
	// TakenOver is true if an earlier attempt may have had side effects.
	TakenOver bool
	// Checkpoint is the last one that an earlier attempt saved, or empty.
	Checkpoint []byte
	// Token identifies this execution, and AlreadyHeld is true if it held the claim before this request.
	Token       string
	AlreadyHeld bool

	lease             lease
	ref               *pb.ClaimRef
	receipt           []byte
	identity          []byte
	requestDigest     []byte
	steps             claimSteps
	retention         time.Duration
	responseRetention time.Duration
	sequence          atomic.Int64
	completions       atomic.Int32 // Complete calls that may have stored their response.
	hasCheckpoint     atomic.Bool
	used              atomic.Bool // The work saved a checkpoint, derived an ID or ran a step's callback.
	noEffect          atomic.Bool
	result            atomic.Pointer[pb.CompleteRequest] // Set once the work has finished.
	settled           atomic.Bool                        // It was completed or abandoned, or that continues in the background.
}

// errCompleted ends an acquisition that has a response to replay.
var errCompleted = errors.New("claimlock: key is completed")

// Begin claims a key, for callers that need more control than [Do] gives. It returns exactly one of a claim, a
// response to replay, and an error. The caller must complete or abandon the claim; ctx limits only this call.
func (c *Client) Begin(ctx context.Context, request Request) (*Claim, *Response, error) {
	return c.begin(ctx, context.WithoutCancel(ctx), request, false)
}

// begin derives the claim's context from parent. With runsWork, the caller must defer abandonUnlessFinished.
func (c *Client) begin(ctx, parent context.Context, request Request, runsWork bool) (*Claim, *Response, error) {
	message, err := request.message(c.tenant)
	if err != nil {
		return nil, nil, err
	}
	claim := &Claim{
		Token:             message.ClaimToken,
		ref:               &pb.ClaimRef{Scope: request.Scope, Key: request.Key, ClaimToken: message.ClaimToken},
		retention:         request.Retention,
		responseRetention: request.ResponseRetention,
	}
	claim.lease = lease{
		client:     c,
		ref:        &pb.LeaseRef{Tenant: c.tenant, Kind: &pb.LeaseRef_Claim{Claim: claim.ref}},
		duration:   request.Lease,
		renewUnary: func(ctx context.Context) error { return claim.renew(ctx, nil, 0) },
		onClose:    claim.onClose,
		scoped:     runsWork,
	}
	claim.lease.working.Store(runsWork)
	var (
		replay   *Response
		inFlight error
	)
	a := acquisition{
		wait:    request.Wait,
		maxWait: time.Minute,
		hold:    func(g grant) bool { return claim.lease.start(parent, g, lossRecorder(ctx, claim.FencingToken)) },
		send: func(ctx context.Context, wait *durationpb.Duration) (g grant, err error) {
			message.Wait = wait
			if g, replay, err = claim.acquire(ctx, message); errors.Is(err, ErrInFlight) {
				inFlight = err
			}
			return g, err
		},
	}
	if request.Token == "" {
		a.rollback = func(ctx context.Context) error {
			return claim.abandon(ctx, AbandonOptions{NoEffect: true, KeepCheckpoint: true, Reason: "the grant was not delivered"})
		}
	}
	switch err := c.acquire(ctx, a); {
	case err == nil:
		return claim, nil, nil
	case replay != nil:
		return nil, replay, nil
	case inFlight != nil && errors.As(err, new(*RPCError)):
		// The key is known to be in use, so the caller must not treat this as an outage and run without a claim.
		return nil, nil, inFlight
	default:
		return nil, nil, err
	}
}

func (c *Claim) acquire(ctx context.Context, request *pb.ClaimRequest) (grant, *Response, error) {
	var response pb.ClaimResponse
	sent, err := c.lease.client.call(ctx, pb.CoordinationService_Claim_FullMethodName, request, &response)
	if err != nil {
		return grant{}, nil, err
	}
	switch outcome := response.Outcome.(type) {
	case *pb.ClaimResponse_Claimed:
		claimed := outcome.Claimed
		if c.FencingToken == 0 && claimed.AlreadyHeld {
			// An earlier handle with this token may have saved checkpoints. Start above their sequence.
			c.AlreadyHeld = true
			c.sequence.Store(time.Now().UnixMilli())
		}
		c.FencingToken, c.Attempt, c.TakenOver = claimed.FencingToken, claimed.Attempt, claimed.TakenOver
		c.Checkpoint, c.receipt = claimed.Checkpoint, claimed.Receipt
		c.identity, c.requestDigest = claimed.GetIdentity(), claimed.GetRequestDigest()
		c.hasCheckpoint.Store(len(claimed.Checkpoint) > 0)
		return grant{sent, claimed.LeaseLeft.AsDuration()}, nil, nil
	case *pb.ClaimResponse_Replay:
		if outcome.Replay.Response != nil {
			return grant{}, httpmsg.WithoutCredentials(outcome.Replay.Response), errCompleted
		}
		err = ErrResponseGone
	case *pb.ClaimResponse_InFlight:
		other := outcome.InFlight
		err = &InFlightError{other.Holder, other.RetryAfter.AsDuration(), other.LeaseLeft.AsDuration()}
	case *pb.ClaimResponse_Mismatch:
		err = &MismatchError{outcome.Mismatch.Operation}
	case *pb.ClaimResponse_Uncertain:
		err = ErrUncertain
	case *pb.ClaimResponse_Lost:
		err = lostError(outcome.Lost)
	default:
		err = unknownOutcome("Claim")
	}
	return grant{}, nil, err
}

// Context returns a context that is cancelled, with a [LeaseLostError] as its cause, when the claim is lost,
// completed or abandoned. The holder's own completion in SQL affects neither it nor [Claim.Err].
func (c *Claim) Context() context.Context { return c.lease.ctx }

// Err returns nil while the claim is held, and a [LeaseLostError] afterwards. Unlike the context, it does not depend
// on a timer, so it is accurate immediately after the process was paused.
func (c *Claim) Err() error { return c.lease.err() }

// checkHeld fails if a step must not start its work.
func (c *Claim) checkHeld() error {
	err := c.Err()
	if err == nil && c.lease.completed.Load() {
		return &LeaseLostError{Reason: LossCompleted, Detail: "the claim was completed"}
	}
	return err
}

// DownstreamKey returns an idempotency key for another service, such as a payment provider. It depends only on the
// tenant, scope, key and name, so it is the same for every attempt and in every Claimlock client.
//
// It differs between [EmptyTenant] and "default", although they share the claim. It therefore panics with [ErrUsage]
// unless the tenant is configured, even as empty. Use [Claim.Reference] in new code.
func (c *Claim) DownstreamKey(name string) string {
	if !c.lease.client.tenantConfigured {
		panic(errTenantNotConfigured)
	}
	c.used.Store(true)
	return hashParts("claimlock-downstream-1", c.lease.client.tenant, c.ref.Scope, c.ref.Key, name)
}

// Reference returns an ID of 32 hex digits to send to a provider. It is the same for every attempt and in every Claimlock
// client, whether or not that sets the tenant. It fails if the claim is nil, or the server sent no identity.
func (c *Claim) Reference(name string) (string, error) {
	if c == nil {
		return "", errNoClaim
	}
	c.used.Store(true)
	return c.reference(name)
}

func (c *Claim) reference(name string) (string, error) {
	if len(c.identity) == 0 || len(c.requestDigest) == 0 {
		return "", errNoIdentity
	}
	return referenceOf(c.identity, name), nil
}

func referenceOf(identity []byte, name string) string {
	return hashParts("claimlock-reference-1", string(identity), name)[:32]
}

func hashParts(parts ...string) string {
	var data []byte
	for _, part := range parts {
		data = append(binary.BigEndian.AppendUint64(data, uint64(len(part))), part...)
	}
	digest := sha256.Sum256(data)
	return hex.EncodeToString(digest[:])
}

// SaveCheckpoint stores up to 64 KiB of progress for a later attempt.
func (c *Claim) SaveCheckpoint(ctx context.Context, checkpoint []byte) error {
	c.used.Store(true)
	c.hasCheckpoint.Store(true)
	// A nil checkpoint would leave the previous one in place.
	return c.renew(ctx, append([]byte{}, checkpoint...), c.sequence.Add(1))
}

func (c *Claim) renew(ctx context.Context, checkpoint []byte, sequence int64) error {
	client := c.lease.client
	request := &pb.RenewClaimRequest{
		Tenant: client.tenant, Scope: c.ref.Scope, Key: c.ref.Key, ClaimToken: c.ref.ClaimToken,
		Checkpoint: checkpoint, CheckpointSequence: sequence,
	}
	var response pb.RenewClaimResponse
	sent, err := client.call(ctx, pb.CoordinationService_RenewClaim_FullMethodName, request, &response)
	if err != nil {
		return err
	}
	return c.lease.apply(sent, &response)
}

// SetNoEffect declares that the work has changed nothing. Call it just before failing: the key is then free for a
// retry under either [Policy]. It does nothing if the work succeeds, or if the claim is nil. It also does nothing
// during [Once] or [CallOnce], whose callbacks know only about their own step; see [Try.SetNoEffect].
func (c *Claim) SetNoEffect() {
	if c != nil && !c.steps.anyRunning() {
		c.noEffect.Store(true)
	}
}

// CompleteOptions override the retentions of the [Request].
type CompleteOptions struct {
	Retention, ResponseRetention time.Duration
}

// Complete stores the result of the work, which may be nil. It succeeds after the lease has expired, unless another
// caller has taken over. After any error other than [ErrLeaseLost], the claim is still held: call Complete again.
//
// The exception is a [Once] or [CallOnce] whose outcome is unknown, as while the transaction of Once is open. Complete
// then abandons the claim, and returns that step's error.
func (c *Claim) Complete(ctx context.Context, response *Response, options CompleteOptions) error {
	request := c.completion(response, options)
	if err := c.setResult(request); err != nil {
		_ = c.Abandon(ctx, AbandonOptions{Reason: reasonUnresolved}) // If this fails, the lease expires.
		return err
	}
	return c.complete(ctx, request)
}

// setResult fails if a step is unresolved. Every completion needs the result, also in the background and on Close.
func (c *Claim) setResult(request *pb.CompleteRequest) error {
	if err := c.steps.closeForResult().err; err != nil {
		return err
	}
	c.result.Store(request)
	return nil
}

func (c *Claim) completion(response *Response, options CompleteOptions) *pb.CompleteRequest {
	request := &pb.CompleteRequest{
		Tenant: c.lease.client.tenant, Scope: c.ref.Scope, Key: c.ref.Key, ClaimToken: c.ref.ClaimToken,
		Response: httpmsg.WithoutCredentials(response), Receipt: c.receipt, Retention: optionalDuration(options.Retention),
	}
	if response != nil {
		request.ResponseRetention = optionalDuration(cmp.Or(options.ResponseRetention, c.responseRetention))
	}
	return request
}

func (c *Claim) complete(ctx context.Context, request *pb.CompleteRequest) error {
	var response pb.CompleteResponse
	c.completions.Add(1)
	c.lease.completing.Store(true)
	_, err := c.lease.client.call(ctx, pb.CoordinationService_Complete_FullMethodName, request, &response)
	c.lease.traceOutcome(err, response.GetLost())
	byHolder := response.GetLost().GetCompletedByHolder()
	if byHolder || isRejection(err) {
		c.completions.Add(-1)
	}
	inSQL := byHolder && c.completions.Load() == 0
	err = outcomeError("Complete", err, response.GetCompleted() != nil || inSQL, response.GetLost())
	loss, _ := err.(*LeaseLostError)
	if err == nil {
		loss = &LeaseLostError{Reason: LossCompleted, Detail: "the claim was completed"}
	}
	if loss != nil {
		c.settled.Store(true)
		c.lease.lose(loss)
	}
	return err
}

// AbandonOptions describe unfinished work. The zero value means that it may have had side effects.
type AbandonOptions struct {
	// NoEffect frees the key under either [Policy]. It is ignored if the outcome of a [Once] or [CallOnce] is unknown.
	NoEffect bool
	// KeepCheckpoint, with NoEffect, keeps the checkpoint and the fingerprint for the next attempt.
	KeepCheckpoint bool
	// Reason is shown to operators. At most 1 KiB.
	Reason string
}

// Abandon gives up the claim without a result. If ctx is done, it waits up to 1 s, then continues in the background.
//
// Abandon is safe to defer: once [Claim.Complete] has been called, it never abandons the finished work, and retries
// a failed completion in the background instead.
func (c *Claim) Abandon(ctx context.Context, options AbandonOptions) error {
	if c.result.Load() != nil {
		c.completeLater(ctx)
		return nil
	}
	c.settled.Store(true)
	options.NoEffect = options.NoEffect || c.noEffect.Load()
	loss := &LeaseLostError{Reason: LossReleased, Detail: "the claim was abandoned"}
	defer c.lease.lose(loss)
	return c.lease.client.detached(ctx, func(ctx context.Context) error {
		c.lease.lose(loss) // Stop the work before another caller can start it.
		return c.abandon(ctx, options)
	})
}

func (c *Claim) abandon(ctx context.Context, options AbandonOptions) error {
	client := c.lease.client
	request := &pb.AbandonRequest{
		Tenant: client.tenant, Scope: c.ref.Scope, Key: c.ref.Key, ClaimToken: c.ref.ClaimToken,
		Effect: pb.AbandonEffect_ABANDON_EFFECT_UNKNOWN, Reason: options.Reason,
	}
	if outcome := c.steps.close(); outcome.err != nil {
		// After a mismatch, the key is freed so that the original request can be retried.
		options.NoEffect = outcome.mismatch && !c.used.Load() && !c.AlreadyHeld
		options.KeepCheckpoint = c.hasCheckpoint.Load()
	}
	if options.NoEffect {
		request.Effect, request.KeepCheckpoint = pb.AbandonEffect_ABANDON_EFFECT_NONE, options.KeepCheckpoint
	}
	var response pb.AbandonResponse
	_, err := client.call(ctx, pb.CoordinationService_Abandon_FullMethodName, request, &response)
	c.lease.traceOutcome(err, response.GetLost())
	return outcomeError("Abandon", err, response.GetAbandoned() != nil, response.GetLost())
}

func (c *Claim) onClose(ctx context.Context) error {
	if c.result.Load() != nil {
		return c.retryCompletion(ctx)
	}
	if c.lease.working.Load() {
		return errStillRunning
	}
	noEffect := c.settled.Load() && c.noEffect.Load()
	return c.abandon(ctx, AbandonOptions{NoEffect: noEffect, KeepCheckpoint: c.hasCheckpoint.Load(), Reason: "the client was closed"})
}
