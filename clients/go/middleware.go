package claimlock

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/claimlock/claimlock/clients/go/internal/adapter"
	"github.com/claimlock/claimlock/clients/go/internal/httpmsg"
)

// maxInlineBody is the size above which a body is sent to the server as a digest.
const maxInlineBody = 256 << 10

// HTTPOptions configure [Client.Middleware]. OnLeaseOver and exactly one of Scope and Shared are required.
type HTTPOptions struct {
	// Scope returns the ID of the authenticated user or merchant who owns the key. It must not be empty.
	Scope func(*http.Request) string
	// Shared puts all callers in one key space, so anyone who knows a key can receive its response.
	Shared bool
	// OnLeaseOver applies after a crash, a panic, or a response that is not stored.
	OnLeaseOver Policy

	// Header holds the key. The default is Idempotency-Key.
	Header string
	// Methods are the protected methods. The default is all except GET, HEAD, OPTIONS and TRACE. Of those, only POST,
	// PATCH and the method of an [http.ServeMux] route that the middleware wraps require a key.
	Methods []string
	// Optional runs requests without a key unprotected, instead of responding with 400.
	Optional bool
	// FailOpen runs requests unprotected when the server is unavailable or rejects the credential.
	FailOpen bool
	// Wait, Lease, Retention and ResponseRetention are as in [Request].
	Wait, Lease, Retention, ResponseRetention time.Duration
	// MaxBody limits the request body, which is buffered. The default is 8 MiB.
	MaxBody int64
	// MaxResponse limits the response body that is buffered and stored. The default is 1 MiB, like the server's limit.
	MaxResponse int

	// StoreStatus selects the responses to store. The default is 200 to 499 except 408, 409, 425 and 429. By default,
	// 401, 429 and routing redirects also free the key unless the handler saved a checkpoint, derived a downstream key
	// or a reference, or called [Once] or [CallOnce]. If the middleware directly wraps a package-level function, whose
	// own response they must be, 401 and 429 follow OnLeaseOver instead.
	StoreStatus func(status int) bool
	// StoreAs returns a JSON value, such as an order ID, to store instead of the response. The response's body is
	// nil if it exceeds MaxResponse. StoreAs requires Restore.
	StoreAs func(*http.Request, *HTTPResponse) (any, error)
	// Restore rebuilds a response from the value of StoreAs. It returns nil if that is no longer possible.
	Restore func(r *http.Request, reference json.RawMessage) (*HTTPResponse, error)

	// ProblemBody returns a JSON value to send instead of the default error body.
	ProblemBody func(*http.Request, Problem) any
	// OnEvent is called synchronously for each event. Without it, failures are logged with log/slog.
	OnEvent func(context.Context, Event)
}

// An HTTPResponse is a buffered response.
type HTTPResponse struct {
	Status int
	Header http.Header
	Body   []byte
}

// Middleware returns net/http middleware that runs a request once per idempotency key, and replays its response to
// retries. A replay skips the wrapped handler, so authenticate before the middleware. It panics if the options are
// invalid.
//
// The handler gets its claim from [ClaimFrom]. Its context keeps the request's deadline, and is cancelled if the claim
// is lost. It is not cancelled if the client disconnects, so that a retry finds the result. The response is not sent
// until it is stored.
//
// Echo and Gin can respond outside net/http middleware, so use their adapters instead of wrapping this.
func (c *Client) Middleware(options HTTPOptions) func(http.Handler) http.Handler {
	if err := checkRequired(options.Scope != nil, options.Shared, options.OnLeaseOver); err != nil {
		panic(err)
	}
	if (options.StoreAs == nil) != (options.Restore == nil) {
		panic(errors.New("claimlock: set both StoreAs and Restore, or neither"))
	}
	options.Header = cmp.Or(options.Header, "Idempotency-Key")
	options.MaxBody = cmp.Or(options.MaxBody, 8<<20)
	options.MaxResponse = cmp.Or(options.MaxResponse, 1<<20)
	methods := newMethodFilter(options.Methods)
	events := newReporter(options.OnEvent)
	return func(next http.Handler) http.Handler {
		if body, ok := next.(http.HandlerFunc); ok && adapter.IsHandlerBody(body) {
			next = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				adapter.MarkBodyStarted(r.Context())
				body(w, r)
			})
		}
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			keys := r.Header.Values(options.Header)
			if !methods.protects(r, next, len(keys) > 0) || len(keys) == 0 && options.Optional {
				next.ServeHTTP(w, r)
				return
			}
			e := &exchange{client: c, options: options, events: events, w: w, r: r}
			e.outer, _ = r.Context().Value(exchangeKey{}).(*exchange)
			if e.adapter, _ = next.(*adapter.Handler); e.adapter != nil {
				e.r = r.WithContext(context.WithValue(r.Context(), adapter.ContextKey{}, e.adapter.Context))
				if e.adapter.Matched {
					cmp.Or(e.outer, e).started.Store(true)
				}
			}
			e.serve(keys, next)
		})
	}
}

// An exchange is one request in one layer of the middleware.
type exchange struct {
	client  *Client
	options HTTPOptions
	events  *reporter
	w       http.ResponseWriter
	r       *http.Request
	outer   *exchange        // The layer that has already claimed this request, if any.
	adapter *adapter.Handler // Nil for plain net/http.
	request Request
	claim   *Claim

	// Inner layers set these, possibly from another goroutine, as under http.TimeoutHandler.
	failClosed, customStatuses, markUncertain, started atomic.Bool
	rejection                                          atomic.Int32 // The status with which an inner layer refused this request.
	bodyStarted                                        atomic.Bool  // Unlike started, which a matched route sets, this is proof that the handler's own code ran.
}

type exchangeKey struct{}

func (e *exchange) serve(keys []string, next http.Handler) {
	if !e.identify(keys) {
		return
	}
	if e.outer != nil {
		e.join(next)
		return
	}
	body, ok := e.readBody()
	if !ok {
		return
	}
	parent := context.WithoutCancel(e.r.Context())
	if deadline, ok := e.r.Context().Deadline(); ok {
		var cancel context.CancelFunc
		parent, cancel = context.WithDeadline(parent, deadline)
		defer cancel()
	}

	contentType, failOpen := e.r.Header.Get("Content-Type"), e.options.FailOpen
	form := httpmsg.FormDigest(contentType, body)
	if e.request.Fingerprint = form; form == nil {
		e.setContent(contentType, body)
	}
	replay, err := e.begin(parent, failOpen)
	original := e.request
	if form != nil && errors.Is(err, ErrMismatch) {
		// Older clients compare a form's raw bytes. The key is known to be in use, so this must not fail open.
		failOpen = false
		e.setContent(contentType, body)
		replay, err = e.begin(parent, failOpen)
	}
	if mismatch, ok := errors.AsType[*MismatchError](err); ok && mismatch.Operation != e.request.Operation {
		e.replayRedirect(original)
		return
	}
	switch {
	case err != nil:
		e.onClaimError(err, failOpen, next)
	case replay != nil:
		e.replay(replay)
	default:
		e.execute(next)
	}
}

// identify fills in the request apart from its content. It returns false if it has responded instead.
func (e *exchange) identify(keys []string) bool {
	o := &e.options
	e.request = Request{
		Operation: httpmsg.Operation(e.r), OnLeaseOver: o.OnLeaseOver,
		Wait: o.Wait, Lease: o.Lease, Retention: o.Retention, ResponseRetention: o.ResponseRetention,
	}
	if len(keys) == 0 {
		e.fail(problemKeyMissing, nil)
		return false
	}
	var err error
	if e.request.Key, err = httpmsg.ParseKey(keys); err != nil {
		e.fail(malformedKey(err), nil)
	} else if o.Scope != nil {
		if e.request.Scope, err = scopeOf(o.Scope(e.r)); err != nil {
			e.fail(problemMisconfigured, err)
		}
	}
	return err == nil
}

// readBody buffers the body for the handler. It returns false if it has responded instead.
func (e *exchange) readBody() ([]byte, bool) {
	body, err := io.ReadAll(http.MaxBytesReader(e.w, cmp.Or[io.ReadCloser](e.r.Body, http.NoBody), e.options.MaxBody))
	_, tooLarge := errors.AsType[*http.MaxBytesError](err)
	switch {
	case tooLarge:
		e.fail(problemBodyTooLarge, nil)
	case err != nil && !errors.Is(err, http.ErrBodyReadAfterClose):
		e.fail(problemBodyCutOff, nil)
	case err != nil, e.r.MultipartForm != nil, len(body) == 0 && (e.r.ContentLength > 0 || len(e.r.PostForm) > 0):
		// Every request would get the same fingerprint.
		e.fail(problemMisconfigured, errors.New("claimlock: the request body was read before the middleware"))
	default:
		e.r = e.r.WithContext(e.r.Context())
		e.r.Body = io.NopCloser(bytes.NewReader(body))
		return body, true
	}
	return nil, false
}

func (e *exchange) setContent(contentType string, body []byte) {
	e.request.Fingerprint = nil
	switch {
	case len(body) > maxInlineBody:
		e.request.Fingerprint = httpmsg.Digest(body)
	case httpmsg.IsJSON(contentType):
		e.request.JSON = json.RawMessage(body)
	default:
		e.request.Body = body
	}
}

func (e *exchange) begin(parent context.Context, failFast bool) (replay *Response, err error) {
	if failFast {
		if err := e.client.knownOutage(); err != nil {
			return nil, err
		}
	}
	e.claim, replay, err = e.client.begin(shedAtOnce(e.r.Context()), parent, e.request, true)
	if e.r.Context().Err() == nil {
		e.client.breaker.record(err)
	}
	return replay, err
}

func (e *exchange) onClaimError(err error, failOpen bool, next http.Handler) {
	p, mayFailOpen := problemFor(err)
	if !failOpen || !mayFailOpen || e.r.Context().Err() != nil {
		e.fail(p, err)
		return
	}
	e.report(p.Kind, err)
	serveCopy(next, e.w, e.r)
}

// serveCopy serves a copy of the original request. net/http removes uploaded files only for the original.
func serveCopy(next http.Handler, w http.ResponseWriter, r *http.Request) {
	defer func() {
		if r.MultipartForm != nil {
			_ = r.MultipartForm.RemoveAll()
		}
	}()
	next.ServeHTTP(w, r)
}

// join applies an inner layer's stricter settings to the outer layer's claim.
func (e *exchange) join(next http.Handler) {
	outer := e.outer
	if e.request.Key != outer.request.Key || e.request.Scope != outer.request.Scope {
		// The outer layer replays before this one runs, so it could send one user's response to another.
		e.fail(problemMisconfigured, errors.New("claimlock: nested middleware must use the same Scope and Header"))
		return
	}
	if !e.options.FailOpen {
		outer.failClosed.Store(true)
	}
	if e.options.StoreStatus != nil {
		outer.customStatuses.Store(true)
	}
	if e.options.OnLeaseOver == MarkUncertain && outer.options.OnLeaseOver != MarkUncertain && !outer.markUncertain.Swap(true) {
		if err := outer.storePolicy(e.r.Context()); err != nil {
			e.onClaimError(err, outer.failsOpen(), next)
			return
		}
	}
	next.ServeHTTP(e.w, e.r)
}

// storePolicy claims again with the same token, so that the policy also applies if this process is killed.
func (e *exchange) storePolicy(ctx context.Context) error {
	message, err := e.sameExecution().message(e.client.tenant)
	if err == nil {
		scratch := &Claim{lease: lease{client: e.client}}
		_, _, err = scratch.acquire(notNewWork(ctx, 0), message)
	}
	return err
}

func (e *exchange) failsOpen() bool { return e.options.FailOpen && !e.failClosed.Load() }

// sameExecution returns a request that claims the key again with the same token.
func (e *exchange) sameExecution() Request {
	request := e.request
	request.Token, request.Wait = e.claim.Token, 0
	if e.markUncertain.Load() {
		request.OnLeaseOver = MarkUncertain
	}
	return request
}
