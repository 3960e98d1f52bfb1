package claimlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
	"github.com/claimlock/claimlock/clients/go/internal/jsonvalue"
)

const (
	// completionRetryTimeout limits background retries. After it, the lease expires and the policy applies.
	completionRetryTimeout = 10 * time.Minute
	// abandonWait limits how long a failure waits for Abandon before it is reported anyway.
	abandonWait = 2 * time.Second
)

// Do calls work once per key, and returns the stored result to later callers with replayed set. The context of work
// is cancelled when ctx is, or when the claim is lost.
//
// The result is stored as JSON, and the first caller receives the same decoded value as a replay. A *[Response] is
// stored as it is. If the work succeeded but its result was not stored, Do returns the result with [ErrNotStored].
// That includes a nonzero struct with only unexported fields. A replay whose member was renamed is [ErrResponseGone].
// A number in an interface is decoded as a float64, or, if that would change it, as an int64, uint64 or json.Number.
//
// If work returns an error or panics, the claim is abandoned and [Request.OnLeaseOver] applies, unless work called
// [Claim.SetNoEffect]. It is also abandoned if the outcome of a [Once] or [CallOnce] is unknown, and Do returns that
// step's error.
func Do[T any](
	ctx context.Context, client *Client, request Request, work func(context.Context, *Claim) (T, error),
) (result T, replayed bool, err error) {
	claim, replay, err := client.begin(ctx, ctx, request, true)
	if err != nil {
		return result, false, err
	}
	if replay != nil {
		stored, err := decodeResult[T](replay)
		if _, isRaw := any(stored).(*Response); err == nil && !isRaw {
			err = jsonvalue.CheckRenames(replay.Body, stored)
		}
		if err != nil {
			return result, false, fmt.Errorf("%w: %w", ErrResponseGone, err)
		}
		return stored, true, nil
	}
	defer claim.abandonUnlessFinished(ctx, "the work failed")
	if err := claim.checkBeforeWork(); err != nil {
		return result, false, err
	}
	result, err = work(claim.Context(), claim)
	if unresolved := claim.steps.closeForResult().err; unresolved != nil && !errors.Is(err, unresolved) {
		var zero T
		return zero, false, errors.Join(unresolved, err)
	}
	if err != nil {
		return result, false, err
	}
	claim.finish()

	var decoded T
	response, err := encodeResult(result)
	if err == nil {
		decoded, err = decodeResult[T](response)
	}
	if err != nil {
		response = nil // Complete the key anyway, so that the work does not run again.
	}
	rejection, storeErr := claim.store(ctx, response)
	if err := cmp.Or(storeErr, rejection, err); err != nil {
		return result, false, fmt.Errorf("%w: %w", ErrNotStored, err)
	}
	return decoded, false, nil
}

func encodeResult(result any) (*Response, error) {
	if response, ok := result.(*Response); ok {
		return response, nil
	}
	body, err := jsonvalue.Marshal(result)
	return &Response{Headers: []*pb.Header{{Name: "content-type", Value: []byte("application/json")}}, Body: body}, err
}

func decodeResult[T any](response *Response) (result T, err error) {
	if raw, ok := any(&result).(**Response); ok {
		*raw = response
		return result, nil
	}
	headers := response.GetHeaders()
	switch {
	case response.GetStatus() != 0, len(headers) > 0 && string(headers[0].Value) != "application/json":
		err = errors.New("the stored result is not a JSON value")
	case len(response.GetBody()) > 0: // Other clients store an empty body for work without a result.
		err = jsonvalue.Unmarshal(response.Body, &result)
	}
	return result, err
}

// checkBeforeWork fails if the claim expired or its context was cancelled while the grant was in transit.
func (c *Claim) checkBeforeWork() error {
	err := cmp.Or(c.Err(), c.Context().Err())
	if err != nil && !c.AlreadyHeld {
		c.SetNoEffect()
	}
	return err
}

// finish records that the work is done, before its result is encoded by code that could panic. From then on, the
// claim is completed, if necessary without a response, instead of being abandoned. If a step is unresolved, it does
// nothing, and Complete reports that.
func (c *Claim) finish() { _ = c.setResult(c.completion(nil, CompleteOptions{})) }

// abandonUnlessFinished is deferred, so that it also runs after a panic. If it fails, the lease expires.
func (c *Claim) abandonUnlessFinished(ctx context.Context, reason string) {
	defer c.lease.working.Store(false)
	if !c.settled.Load() {
		ctx, cancel := context.WithTimeout(ctx, abandonWait)
		defer cancel()
		_ = c.Abandon(ctx, AbandonOptions{KeepCheckpoint: c.hasCheckpoint.Load(), Reason: reason})
	}
}

// store completes finished work even if ctx is cancelled. If the server rejects the response, store returns that
// rejection and completes the key without it. After any other failure, it keeps trying in the background.
func (c *Claim) store(ctx context.Context, response *Response) (rejection, err error) {
	ctx = context.WithoutCancel(ctx)
	if err = c.Complete(ctx, response, CompleteOptions{}); isRejection(err) && response != nil {
		rejection, err = err, c.Complete(ctx, nil, CompleteOptions{})
	}
	if err != nil && !errors.Is(err, ErrLeaseLost) {
		// The caller gets the response too, and may modify it.
		c.result.Store(proto.CloneOf(c.result.Load()))
		c.completeLater(ctx)
	}
	return rejection, err
}

// storeOrReclaim completes the claim. If that is lost, it sends request again with the same token, and returns the
// response of the attempt that took over, if any.
func (c *Claim) storeOrReclaim(ctx context.Context, request Request, response *Response, report func(string, error)) (replay *Response, err error) {
	rejection, err := c.store(ctx, response)
	if errors.Is(err, ErrLeaseLost) && c.result.Load() != nil { // Without a result, the error is an unresolved step's.
		report(problemLost.Kind, err)
		request.Token, request.Wait = c.Token, 0
		again, replay, _ := c.lease.client.begin(notNewWork(ctx, 0), ctx, request, false)
		if again == nil {
			return replay, err
		}
		// The server had no record of the key, so there is no competing result.
		_, err = again.store(ctx, response)
	}
	if rejection != nil {
		report(problemResponseGone.Kind, rejection)
	}
	return nil, err
}

// completeLater retries a failed completion. The claim is renewed in the meantime.
func (c *Claim) completeLater(ctx context.Context) {
	if c.settled.Swap(true) {
		return
	}
	client := c.lease.client
	client.background(ctx, func(ctx context.Context) error {
		defer c.lease.lose(&LeaseLostError{Reason: LossNotRenewed, Detail: "the result could not be stored"})
		return client.persist(ctx, c.retryCompletion)
	})
}

// persist repeats a call until the server returns an outcome or rejects it, or the client is closed.
func (c *Client) persist(ctx context.Context, call func(context.Context) error) error {
	retryable := func(err error) bool {
		return errors.As(err, new(*RPCError)) && !isRejection(err) && c.closing.Err() == nil
	}
	return c.persistWhile(ctx, retryable, call)
}

// persistWhile repeats a call with backoff while its error is retryable, or until Close stops waiting.
func (c *lifetime) persistWhile(ctx context.Context, retryable func(error) bool, call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, completionRetryTimeout)
	defer cancel()
	var retries backoff
	for {
		err := call(ctx)
		if !retryable(err) {
			return err
		}
		if err := c.sleep(ctx, retries.next(maxBackoff)); err != nil {
			return err
		}
	}
}

func (c *Claim) retryCompletion(ctx context.Context) error {
	err := c.complete(ctx, c.result.Load())
	if isRejection(err) {
		return c.Complete(ctx, nil, CompleteOptions{})
	}
	return err
}

// isRejection reports whether a request is invalid or too large, so that resending it cannot succeed.
func isRejection(err error) bool {
	e, ok := errors.AsType[*RPCError](err)
	return ok && (e.Code == codes.InvalidArgument || e.Code == codes.OutOfRange)
}
