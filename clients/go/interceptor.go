package claimlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
	"github.com/claimlock/claimlock/clients/go/internal/httpmsg"
)

// The content types of stored results: a google.protobuf.Any, or a google.rpc.Status.
const (
	messageType = "application/vnd.claimlock.grpc-message+proto"
	statusType  = "application/vnd.claimlock.grpc-status+proto"
)

// storedCodes are the errors that a retry would get again, like most HTTP 4xx statuses.
var storedCodes = []codes.Code{
	codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.PermissionDenied, codes.FailedPrecondition, codes.OutOfRange,
}

// GRPCOptions configure [Client.UnaryServerInterceptor]. Methods, OnLeaseOver and exactly one of Scope and Shared
// are required.
type GRPCOptions struct {
	// Methods are the full names of the protected methods. Use the generated constants that end in FullMethodName.
	Methods []string
	// Scope returns the ID of the authenticated user or merchant who owns the key. It must not be empty.
	Scope func(context.Context) string
	// Shared puts all callers in one key space, so anyone who knows a key can receive its response.
	Shared bool
	// OnLeaseOver applies after a crash, a panic, or an error that is not stored.
	OnLeaseOver Policy

	// Key returns the key from a field of the request, such as request_id, or "" if there is none. The default
	// reads the metadata idempotency-key.
	Key func(ctx context.Context, request any) string
	// Optional runs calls without a key unprotected, instead of rejecting them.
	Optional bool
	// Wait, Lease, Retention and ResponseRetention are as in [Request].
	Wait, Lease, Retention, ResponseRetention time.Duration
	// OnEvent is called synchronously for each event. Without it, failures are logged with log/slog.
	OnEvent func(context.Context, Event)
}

// UnaryServerInterceptor returns an interceptor that runs a call once per idempotency key, and replays its response
// to retries with the header metadata idempotency-replayed. A replay skips later interceptors, so authenticate
// before this one. It panics if the options are invalid.
//
// The errors InvalidArgument, NotFound, AlreadyExists, PermissionDenied, FailedPrecondition and OutOfRange are
// replayed too. Any other error abandons the claim. Metadata that the handler sets is not replayed.
//
// The handler gets its claim from [ClaimFrom]. Its context is cancelled if the claim is lost, but has neither the
// caller's deadline nor its cancellation, so that a retry finds the result.
func (c *Client) UnaryServerInterceptor(options GRPCOptions) grpc.UnaryServerInterceptor {
	if err := checkRequired(options.Scope != nil, options.Shared, options.OnLeaseOver); err != nil {
		panic(err)
	}
	if len(options.Methods) == 0 {
		panic(errors.New("claimlock: set Methods to full method names, such as /shop.v1.Payments/Charge"))
	}
	for _, method := range options.Methods {
		if !isUnaryMethod(method) {
			panic(fmt.Errorf("claimlock: %q in Methods is not the full name of a registered unary method", method))
		}
	}
	i := &interceptor{c, options, newReporter(options.OnEvent)}
	return i.intercept
}

// isUnaryMethod catches a name that would never match, which would leave its method unprotected.
func isUnaryMethod(fullName string) bool {
	path, isAbsolute := strings.CutPrefix(fullName, "/")
	service, name, _ := strings.Cut(path, "/")
	descriptor, _ := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(service + "." + name))
	method, ok := descriptor.(protoreflect.MethodDescriptor)
	return ok && isAbsolute && string(method.Name()) == name && !method.IsStreamingClient() && !method.IsStreamingServer()
}

type interceptor struct {
	client  *Client
	options GRPCOptions
	events  *reporter
}

func (i *interceptor) intercept(ctx context.Context, in any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	o := &i.options
	if !slices.Contains(o.Methods, info.FullMethod) {
		return handler(ctx, in)
	}
	request := &Request{
		Operation: info.FullMethod, OnLeaseOver: o.OnLeaseOver,
		Wait: o.Wait, Lease: o.Lease, Retention: o.Retention, ResponseRetention: o.ResponseRetention,
	}
	var err error
	switch request.Key, err = i.key(ctx, in); {
	case err != nil:
		return nil, i.fail(ctx, request, malformedKey(err), nil)
	case request.Key == "" && o.Optional:
		return handler(ctx, in)
	case request.Key == "":
		return nil, i.fail(ctx, request, problemKeyMissing, nil)
	}
	if o.Scope != nil {
		if request.Scope, err = scopeOf(o.Scope(ctx)); err != nil {
			return nil, i.fail(ctx, request, problemMisconfigured, err)
		}
	}
	content, err := marshalAny(in)
	if err != nil {
		return nil, i.fail(ctx, request, problemMisconfigured, err)
	}
	request.Fingerprint = httpmsg.Digest(content.Value)

	claim, replay, err := i.client.begin(shedAtOnce(ctx), context.WithoutCancel(ctx), *request, true)
	switch {
	case err != nil:
		p, _ := problemFor(err)
		return nil, i.fail(ctx, request, p, err)
	case replay != nil:
		return i.replay(ctx, request, replay)
	}
	return i.execute(context.WithoutCancel(ctx), request, claim, in, handler)
}

// key returns "" if the call has none.
func (i *interceptor) key(ctx context.Context, in any) (string, error) {
	if i.options.Key != nil {
		key := i.options.Key(ctx, in)
		if len(key) > 255 || !isPrintableASCII(key) {
			return "", errors.New("the key must have 1 to 255 printable ASCII characters")
		}
		return key, nil
	}
	if values := metadata.ValueFromIncomingContext(ctx, "idempotency-key"); len(values) > 0 {
		return httpmsg.ParseKey(values)
	}
	return "", nil
}

func (i *interceptor) execute(ctx context.Context, request *Request, claim *Claim, in any, handler grpc.UnaryHandler) (any, error) {
	defer claim.abandonUnlessFinished(ctx, "the handler failed")
	if err := claim.checkBeforeWork(); err != nil {
		return nil, i.fail(ctx, request, problemUnavailable, err)
	}
	report := func(outcome string, err error) { i.events.report(ctx, request, outcome, err) }
	report("claimed", nil)
	defer claim.reportSteps(report)
	out, handlerErr := handler(context.WithValue(claim.Context(), claimKey{}, claim), in)
	failed := handlerErr != nil && !slices.Contains(storedCodes, status.Code(handlerErr))
	if outcome := claim.steps.closeForResult(); outcome.err != nil {
		if p, keepsFailure := outcome.problem(); !failed || !keepsFailure {
			return nil, problemStatus(p, outcome.err)
		}
	}
	if failed || handlerErr != nil && claim.noEffect.Load() {
		return nil, handlerErr
	}
	claim.finish()
	response, encodingErr := encodeReply(out, handlerErr)
	if encodingErr != nil {
		report(problemResponseGone.Kind, encodingErr)
	}
	switch replay, err := claim.storeOrReclaim(ctx, *request, response, report); {
	case replay != nil:
		return i.replay(ctx, request, replay)
	case errors.Is(err, ErrLeaseLost):
		return nil, problemStatus(problemLost, err)
	case err != nil:
		return nil, i.fail(ctx, request, problemNotStored, err)
	}
	return out, handlerErr
}

func marshalAny(value any) (*anypb.Any, error) {
	message, ok := value.(proto.Message)
	if !ok {
		return nil, fmt.Errorf("claimlock: %T is not a protobuf message", value)
	}
	packed := &anypb.Any{}
	return packed, anypb.MarshalFrom(packed, message, proto.MarshalOptions{Deterministic: true})
}

func encodeReply(out any, handlerErr error) (*Response, error) {
	if handlerErr != nil {
		return encodeMessage(statusType, status.Convert(handlerErr).Proto())
	}
	packed, err := marshalAny(out)
	if err != nil {
		return nil, err
	}
	return encodeMessage(messageType, packed)
}

func encodeMessage(contentType string, message proto.Message) (*Response, error) {
	body, err := proto.Marshal(message)
	if err != nil {
		return nil, err
	}
	return &Response{Headers: []*pb.Header{{Name: "content-type", Value: []byte(contentType)}}, Body: body}, nil
}

func decodeReply(stored *Response) (proto.Message, *status.Status, error) {
	if len(stored.Headers) == 1 {
		switch string(stored.Headers[0].Value) {
		case statusType:
			var st spb.Status
			if err := proto.Unmarshal(stored.Body, &st); err == nil && st.Code != 0 {
				return nil, status.FromProto(&st), nil
			}
		case messageType:
			var packed anypb.Any
			if err := proto.Unmarshal(stored.Body, &packed); err == nil {
				message, err := packed.UnmarshalNew()
				return message, nil, err
			}
		}
	}
	return nil, nil, errors.New("claimlock: the stored result is not a gRPC response")
}

func (i *interceptor) replay(ctx context.Context, request *Request, stored *Response) (any, error) {
	out, st, err := decodeReply(stored)
	if err != nil {
		i.events.report(ctx, request, problemResponseGone.Kind, err)
		return nil, problemStatus(problemResponseGone, nil)
	}
	i.events.report(ctx, request, "replayed", nil)
	_ = grpc.SetHeader(ctx, metadata.Pairs("idempotency-replayed", "true"))
	return out, st.Err()
}

func (i *interceptor) fail(ctx context.Context, request *Request, p Problem, cause error) error {
	i.events.reportProblem(ctx, request, p, cause)
	return problemStatus(p, cause)
}

// problemStatus puts the problem's kind in an ErrorInfo reason, such as IN_FLIGHT.
func problemStatus(p Problem, cause error) error {
	reason := strings.ToUpper(strings.ReplaceAll(p.Kind, "-", "_"))
	details := []protoadapt.MessageV1{&errdetails.ErrorInfo{Domain: "claimlock.io", Reason: reason}}
	if p.retryable {
		details = append(details, &errdetails.RetryInfo{RetryDelay: durationpb.New(cmp.Or(retryAfter(cause), time.Second))})
	}
	st, err := status.New(p.code, p.Detail).WithDetails(details...)
	if err != nil {
		return status.Error(p.code, p.Detail)
	}
	return st.Err()
}
