package robustness

import (
	"context"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/claimlock/claimlock/tests/robustness/gen/claimlock/v1"
)

// singleCallPipeline opens a Pipeline stream for each call. The stream ends with the call's context.
func singleCallPipeline(conn *grpc.ClientConn, halfClose bool) invoker {
	return func(ctx context.Context, _ string, request, reply proto.Message) error {
		stream, err := pb.NewCoordinationServiceClient(conn).Pipeline(ctx)
		if err != nil {
			return err
		}
		stream.Send(wrap(1, request)) // Recv returns the cause of a failure.
		if halfClose {
			stream.CloseSend()
		}
		response, err := stream.Recv()
		if err != nil {
			return streamError(err)
		}
		return unwrap(response, reply)
	}
}

// pipeline multiplexes concurrent calls over one stream, which it reopens when it has ended.
type pipeline struct {
	conn  *grpc.ClientConn
	ids   atomic.Int64
	calls sync.Map // request ID → chan *pb.PipelineResponse

	mu     sync.Mutex
	stream pb.CoordinationService_PipelineClient
	open   context.Context // ends after the stream's last response
}

// send returns the lifetime of the stream that it used.
func (p *pipeline) send(ctx context.Context, request *pb.PipelineRequest) context.Context {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.open == nil || p.open.Err() != nil {
		open, end := context.WithCancelCause(context.Background())
		stop := context.AfterFunc(ctx, func() { end(status.FromContextError(ctx.Err()).Err()) })
		stream, err := pb.NewCoordinationServiceClient(p.conn).Pipeline(open)
		if stop(); err != nil {
			end(err)
			return open
		}
		p.stream, p.open = stream, open
		go func() { end(p.receive(stream)) }()
	}
	p.stream.Send(request)
	return p.open
}

func (p *pipeline) receive(stream pb.CoordinationService_PipelineClient) error {
	for {
		response, err := stream.Recv()
		if err != nil {
			return streamError(err)
		}
		if call, ok := p.calls.LoadAndDelete(response.RequestId); ok {
			call.(chan *pb.PipelineResponse) <- response
		}
	}
}

// invoke accepts a response that follows the call's cancellation or deadline: a grant in it must stand as well.
func (p *pipeline) invoke(ctx context.Context, _ string, request, reply proto.Message) error {
	id, responses := p.ids.Add(1), make(chan *pb.PipelineResponse, 1)
	p.calls.Store(id, responses)
	defer p.calls.Delete(id)
	call, timeout := wrap(id, request), timeLeft(ctx)
	call.Timeout = durationpb.New(timeout)
	open := p.send(ctx, call)
	defer context.AfterFunc(ctx, func() {
		if ctx.Err() == context.Canceled && open.Err() == nil {
			p.send(ctx, wrap(id, &pb.CancelCall{}))
		}
	})()
	select {
	case response := <-responses:
		return unwrap(response, reply)
	case <-time.After(timeout + retryDelay):
		return status.Error(codes.DeadlineExceeded, "no response on the pipeline")
	case <-open.Done():
		if len(responses) > 0 {
			return unwrap(<-responses, reply)
		}
		return context.Cause(open)
	}
}

// streamError makes a stream that ends without a response retryable.
func streamError(err error) error {
	if err == io.EOF {
		return status.Error(codes.Unavailable, "the stream ended")
	}
	return err
}

func wrap(id int64, call proto.Message) *pb.PipelineRequest {
	request := &pb.PipelineRequest{RequestId: id}
	request.ProtoReflect().Set(fieldFor(request, call), protoreflect.ValueOfMessage(call.ProtoReflect()))
	return request
}

func unwrap(response *pb.PipelineResponse, reply proto.Message) error {
	if failure := response.GetError(); failure != nil {
		return status.Error(codes.Code(failure.Code), failure.Message)
	}
	proto.Merge(reply, response.ProtoReflect().Get(fieldFor(response, reply)).Message().Interface())
	return nil
}

// fieldFor returns the envelope's field that has the content's type.
func fieldFor(envelope, content proto.Message) protoreflect.FieldDescriptor {
	fields := envelope.ProtoReflect().Descriptor().Fields()
	for i := 0; ; i++ {
		if field := fields.Get(i); field.Message() == content.ProtoReflect().Descriptor() {
			return field
		}
	}
}
