package claimlock

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
)

// Errors for use with [errors.Is].
var (
	// ErrInFlight means that another caller holds the claim. See [InFlightError].
	ErrInFlight = errors.New("claimlock: key is in flight")
	// ErrMismatch means that the key was used for a different request. See [MismatchError].
	ErrMismatch = errors.New("claimlock: key was used for a different request")
	// ErrUncertain means that an earlier attempt may have done the work. An operator must resolve the claim.
	ErrUncertain = errors.New("claimlock: outcome of an earlier attempt is unknown")
	// ErrResponseGone means that the work was done, but its result cannot be replayed.
	ErrResponseGone = errors.New("claimlock: key is completed, but its result is not available")
	// ErrNotStored means that the work was done, but its result is not known to be stored. It wraps the cause.
	ErrNotStored = errors.New("claimlock: work finished, but its result was not stored")
	// ErrLockHeld means that the lock is held elsewhere. See [LockHeldError].
	ErrLockHeld = errors.New("claimlock: lock is held")
	// ErrLeaseLost means that a claim or lock is no longer held. See [LeaseLostError].
	ErrLeaseLost = errors.New("claimlock: lease lost")
	// ErrUnavailable means that the server or its store did not respond in time. See [RPCError].
	ErrUnavailable = errors.New("claimlock: server unavailable")
	// ErrClosed means that the client was closed.
	ErrClosed = errors.New("claimlock: client is closed")
	// ErrUsage means that a [Request], a step, a [Resumable] or another call cannot work as it was made or set up.
	ErrUsage = errors.New("claimlock: invalid use")
	// ErrPoolStarved means that [CallOnce] got no connection from a pool that made no progress; see [WithStarvationTimeout].
	// The error also matches [context.DeadlineExceeded].
	ErrPoolStarved = errors.New("claimlock: pool starvation")
	// ErrCallNotFound is what [Call.Recover] returns if the provider reports that it has no call with the reference.
	ErrCallNotFound = errors.New("claimlock: the provider has no call with this reference")
)

var (
	errNoClaim    = fmt.Errorf("%w: this request has no claim; protect it with middleware, without Optional or FailOpen", ErrUsage)
	errNoIdentity = fmt.Errorf("%w: the server sent no identity for this claim", ErrUsage)
	errNoTenant   = fmt.Errorf("%w: the server sent no tenant for this lock", ErrUsage)
	errNoPolicy   = fmt.Errorf("%w: the Request needs a policy for work that fails or crashes; add `OnLeaseOver: claimlock.MarkUncertain` "+
		"(an operator decides) or `OnLeaseOver: claimlock.TakeOver` (a retry runs the work again, as 0.7.0 did by default)", ErrUsage)
	errTenantNotConfigured = fmt.Errorf("%w: DownstreamKey depends on the tenant, which is not configured; to keep the existing keys, "+
		"add `Tenant: claimlock.EmptyTenant` to the Config, or, with FromEnv, set CLAIMLOCK_TENANT to the empty string", ErrUsage)
)

// The losses that a lock's holder causes itself.
var (
	errReleased   = &LeaseLostError{Reason: LossReleased, Detail: "the lock was released"}
	errHandedOver = &LeaseLostError{Reason: LossReleased, Detail: "the lock was handed over"}
)

var errStillRunning = errors.New("claimlock: closed while work was still running; its lease is left to expire")

// An InFlightError describes the attempt that holds a claim.
type InFlightError struct {
	Holder     string
	RetryAfter time.Duration
	LeaseLeft  time.Duration
}

func (e *InFlightError) Error() string {
	return fmt.Sprintf("%v; retry after %v", ErrInFlight, e.RetryAfter)
}
func (e *InFlightError) Unwrap() error { return ErrInFlight }

// A PendingError means that the call of a [CallOnce] may or may not have happened, or that a [Resumable] may have begun
// and has not finished. Retry with the same key. It wraps an [InFlightError] and its cause.
type PendingError struct {
	// For a Resumable, these are "resumable:NAME" and its ID in claimlock_unfinished.
	Name, Reference string
	// Cause is nil if [Call.Recover] did not find the call.
	Cause error
}

func (e *PendingError) Error() string {
	message := fmt.Sprintf("claimlock: %s %q with reference %s is pending", pendingKind(e.Name), e.Name, e.Reference)
	if e.Cause == nil {
		return message + ": the provider has no record of it yet"
	}
	return message + ": " + escapeControls(e.Cause.Error())
}

func pendingKind(name string) string {
	if strings.HasPrefix(name, resumablePrefix) {
		return "function"
	}
	return "call"
}

func (e *PendingError) Unwrap() []error {
	wrapped := []error{&InFlightError{RetryAfter: stepRetryDelay}}
	if e.Cause != nil {
		wrapped = append(wrapped, e.Cause)
	}
	return wrapped
}

// A MismatchError names the operation that the key was first used with, unless it comes from [Once] or [CallOnce].
type MismatchError struct{ Operation string }

func (e *MismatchError) Error() string { return ErrMismatch.Error() }
func (e *MismatchError) Unwrap() error { return ErrMismatch }

// A LockHeldError describes a lock that could not be acquired.
type LockHeldError struct {
	Resource string // As the caller gave it.
	// Holders has at most ten entries. It is empty during HoldAtLeast or LockDelay.
	Holders     []*pb.LockHolder
	QueueLength int
	RetryAfter  time.Duration
}

func (e *LockHeldError) Error() string { return fmt.Sprintf("%v: %q", ErrLockHeld, e.Resource) }
func (e *LockHeldError) Unwrap() error { return ErrLockHeld }

// A LossReason says why a lease was lost.
type LossReason string

const (
	LossNotRenewed LossReason = "NOT_RENEWED" // The lease expired by the client's clock.
	LossLeaseOver  LossReason = "LEASE_OVER"  // The lock's lease expired by the server's clock.
	LossNotFound   LossReason = "NOT_FOUND"   // The server has no record of the lease.
	LossTakenOver  LossReason = "TAKEN_OVER"  // It was granted to another caller.
	LossReleased   LossReason = "RELEASED"    // It was released, handed over or abandoned with this token.
	LossAdopted    LossReason = "ADOPTED"     // Another caller adopted the lock's ticket.
	LossForced     LossReason = "FORCED"      // An operator revoked it.
	LossCompleted  LossReason = "COMPLETED"   // The claim was completed.
	LossUnknown    LossReason = "UNKNOWN"     // The server gave a reason that this client does not know.
)

// A LeaseLostError is also the [context.Cause] of a lost claim's or lock's context.
type LeaseLostError struct {
	Reason LossReason
	Detail string
}

func (e *LeaseLostError) Error() string {
	return fmt.Sprintf("%v (%s): %s", ErrLeaseLost, e.Reason, escapeControls(e.Detail))
}
func (e *LeaseLostError) Unwrap() error { return ErrLeaseLost }

func lostError(lost *pb.Lost) *LeaseLostError {
	name, known := strings.CutPrefix(lost.Reason.String(), "LOSS_REASON_")
	if !known || lost.Reason == pb.LossReason_LOSS_REASON_UNSPECIFIED {
		return &LeaseLostError{Reason: LossUnknown, Detail: lost.Detail}
	}
	return &LeaseLostError{Reason: LossReason(name), Detail: lost.Detail}
}

// An RPCError is a call that still failed after any retries. It deliberately has no GRPCStatus method, so a gRPC
// handler that returns it does not pass Claimlock's status to its own callers.
type RPCError struct {
	Code codes.Code
	// Reason is the server's google.rpc.ErrorInfo reason, such as STORE_UNAVAILABLE, or empty.
	Reason  string
	Message string
	// RetryAfter is the server's suggested delay, or zero.
	RetryAfter time.Duration

	noEffect    bool   // No attempt can have changed anything.
	isResponse  bool   // A server or proxy sent it.
	notExecuted bool   // The server reported that this attempt had no effect.
	hint        string // Names the ignored variables that may have caused it.
}

const (
	reasonDataLoss       = "DATA_LOSS_UNACKNOWLEDGED"
	reasonOverloaded     = "OVERLOADED"
	reasonResponseLost   = "RESPONSE_LOST"
	reasonSealingKeyGone = "SEALING_KEY_GONE"
	reasonUnknownOutcome = "UNKNOWN_OUTCOME"
)

func (e *RPCError) Error() string {
	return fmt.Sprintf("claimlock: %v: %s%s", e.Code, escapeControls(e.Message), e.hint)
}

// Is matches [ErrUnavailable], [ErrResponseGone] and [context.DeadlineExceeded].
func (e *RPCError) Is(target error) bool {
	switch target {
	case ErrUnavailable:
		permanent := e.Reason == reasonResponseLost || e.Reason == reasonSealingKeyGone
		return e.Code == codes.DeadlineExceeded || e.Code == codes.Unavailable && !permanent
	case ErrResponseGone:
		return e.Reason == reasonResponseLost
	case context.DeadlineExceeded:
		return e.Code == codes.DeadlineExceeded
	}
	return false
}

func isOverload(err error) bool {
	e, ok := errors.AsType[*RPCError](err)
	return ok && e.Reason == reasonOverloaded
}

// gRPC reports these transient proxy failures as INTERNAL or UNKNOWN, and only the message identifies them.
var proxyFailure = regexp.MustCompile(`^(unexpected HTTP status code received from server: (408|500)` +
	`|stream terminated by RST_STREAM|server closed the stream without sending trailers|unexpected EOF)`)

func rpcError(err error) *RPCError {
	st := status.Convert(err)
	e := &RPCError{Code: st.Code(), Message: st.Message()}
	for _, detail := range st.Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			if detail.Domain == "claimlock" {
				e.Reason = detail.Reason
				e.notExecuted = detail.Metadata["not_executed"] == "true"
			}
		case *errdetails.RetryInfo:
			e.RetryAfter = detail.RetryDelay.AsDuration()
		}
	}
	switch {
	case e.Code == codes.Canceled, proxyFailure.MatchString(e.Message):
		e.Code = codes.Unavailable
	case strings.HasPrefix(e.Message, "grpc: error while marshaling"): // A string is not valid UTF-8.
		e.Code = codes.InvalidArgument
	case e.Code == codes.Unimplemented && e.Message == "":
		e.Message = "upgrade the server, or check that the endpoint is its gRPC port"
	}
	switch e.Code {
	case codes.InvalidArgument, codes.Unauthenticated, codes.PermissionDenied, codes.Unimplemented:
		e.noEffect = true
	case codes.ResourceExhausted:
		e.noEffect = e.Reason == "QUOTA_EXCEEDED" // Proxies use this code too.
	}
	return e
}

func invalidArgument(message string) error {
	return &RPCError{Code: codes.InvalidArgument, Message: message}
}

// drainedError is the error that the server replaces with an empty response if the call allows it.
func drainedError() error {
	const message = "connection is draining; reconnect and retry"
	return &RPCError{Code: codes.Unavailable, Reason: "DRAINING", Message: message, RetryAfter: 100 * time.Millisecond, isResponse: true}
}

// unknownOutcome is the error for a response from a newer server, which must never be treated as a success.
func unknownOutcome(method string) error {
	message := "unknown outcome in " + method + " response; upgrade this client"
	return &RPCError{Code: codes.Internal, Reason: reasonUnknownOutcome, Message: message}
}

// retryAfter returns the delay that the server suggested with err, or zero.
func retryAfter(err error) time.Duration {
	if e, ok := errors.AsType[*InFlightError](err); ok {
		return e.RetryAfter
	}
	if e, ok := errors.AsType[*LockHeldError](err); ok {
		return e.RetryAfter
	}
	if e, ok := errors.AsType[*RPCError](err); ok {
		return e.RetryAfter
	}
	return 0
}

// outcomeError returns the error of a call whose outcome is either success or lost.
func outcomeError(method string, err error, succeeded bool, lost *pb.Lost) error {
	switch {
	case err != nil || succeeded:
		return err
	case lost != nil:
		return lostError(lost)
	}
	return unknownOutcome(method)
}

var controlCharacter = regexp.MustCompile(`[\p{Cc}\x{2028}\x{2029}]`)

// escapeControls keeps text from a user or the server from forging a log line.
func escapeControls(text string) string {
	return controlCharacter.ReplaceAllStringFunc(text, func(c string) string { return strings.Trim(strconv.Quote(c), `"`) })
}
