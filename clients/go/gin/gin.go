// Package claimlockgin runs Gin handlers once per idempotency key.
package claimlockgin

import (
	"bufio"
	"cmp"
	"context"
	"log/slog"
	"net"
	"net/http"

	"github.com/gin-gonic/gin"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/internal/adapter"
)

// Middleware is [claimlock.Client.Middleware] for an application or group. By default, it protects POST, PATCH
// and any other write that has a key.
func Middleware(client *claimlock.Client, options claimlock.HTTPOptions) gin.HandlerFunc {
	return adapt(client.Middleware(options), false)
}

// Route is like [Middleware] for one route. It protects all methods except GET, HEAD, OPTIONS and TRACE by default.
func Route(client *claimlock.Client, options claimlock.HTTPOptions) gin.HandlerFunc {
	return adapt(client.Middleware(options), true)
}

// Context returns the context of a request that is passed to a callback, such as [claimlock.HTTPOptions.Scope].
func Context(r *http.Request) *gin.Context {
	c, _ := r.Context().Value(adapter.ContextKey{}).(*gin.Context)
	return c
}

func adapt(protect func(http.Handler) http.Handler, route bool) gin.HandlerFunc {
	return func(c *gin.Context) {
		request, response, called := c.Request, c.Writer, false
		handler := &adapter.Handler{Context: c, Route: route, Matched: c.FullPath() != ""}
		recorded, errors := &writer{ResponseWriter: response, handler: handler, initial: response.Status(), size: -1}, len(c.Errors)
		handler.HandlerFunc = func(w http.ResponseWriter, r *http.Request) {
			c.Request, called = r, true
			if claimlock.ClaimFrom(r.Context()) == claimlock.ClaimFrom(request.Context()) { // This layer records nothing.
				c.Next()
				return
			}
			defer func() { c.Request, c.Writer = request, response }()
			c.Writer, recorded.recorder, recorded.ctx, recorded.body = recorded, w, r.Context(), c.Handler()
			c.Next()
			handler.Expired = c.Request.Context().Err() == context.DeadlineExceeded
			switch failed := len(c.Errors) > errors; {
			case recorded.Written():
			case failed && recorded.status >= 400, recorded.status == 0 && (failed || c.IsAborted()):
				response.WriteHeader(recorded.status) // Gin ignores 0.
				handler.Failed = true
			case recorded.status == 0 && !handler.Matched: // Gin sends its 404 or 405 later.
				claimlock.ClaimFrom(r.Context()).SetNoEffect()
				handler.Failed = true
			case recorded.status != 0, recorded.initial != http.StatusOK:
				recorded.WriteHeaderNow()
			}
		}
		protect(handler).ServeHTTP(response, request)
		responded := recorded.Written() || handler.Failed && response.Written() // The middleware responds to a pending call.
		if !called {
			c.Abort()
		} else if responded && len(c.Errors) > errors && response.Status() < 500 {
			// Outer middleware may render the error, as after AbortWithError. A replay would lack that output.
			c.Writer, recorded.status, recorded.ended = recorded, response.Status(), true
		}
	}
}

// A writer sends all output to the recorder. As with Gin's own, its status can change until the first write.
type writer struct {
	gin.ResponseWriter
	recorder http.ResponseWriter
	handler  *adapter.Handler
	ctx      context.Context
	body     gin.HandlerFunc // The route's last handler.
	initial  int             // The status before the handler. An outer timeout can change Gin's later.
	size     int             // -1 until the header is written.
	status   int
	ended    bool
}

func (w *writer) Header() http.Header               { return w.recorder.Header() }
func (w *writer) Unwrap() http.ResponseWriter       { return w.recorder }
func (w *writer) Status() int                       { return cmp.Or(w.status, w.initial) }
func (w *writer) Size() int                         { return w.size }
func (w *writer) Written() bool                     { return w.size >= 0 }
func (w *writer) WriteHeaderNow()                   { _, _ = w.Write(nil) }
func (w *writer) WriteString(s string) (int, error) { return w.Write([]byte(s)) }

// CloseNotify never reports a disconnect, because Context.Stream would stop and a partial response would be stored.
func (w *writer) CloseNotify() <-chan bool { return nil }

func (w *writer) Hijack() (net.Conn, *bufio.ReadWriter, error) { return nil, nil, http.ErrNotSupported }

func (w *writer) WriteHeader(status int) {
	if status >= 200 && !w.Written() {
		w.status = status
		if status >= 400 && adapter.InHandlerBody(w.body) { // Gin has no hook between its middleware and the handler.
			adapter.MarkBodyStarted(w.ctx)
		}
		if adapter.IsTimeout(status) {
			w.handler.TimedOut.Store(true)
		}
	}
}

func (w *writer) Write(data []byte) (int, error) {
	if w.ended && len(data) > 0 {
		slog.Warn("claimlockgin: discarded output that cannot be replayed; register error middleware after the adapter")
	}
	w.recorder.WriteHeader(w.Status())
	n, err := w.recorder.Write(data)
	w.size = max(w.size, 0) + n
	return n, err
}

func (w *writer) Flush() {
	w.WriteHeaderNow()
	_ = http.NewResponseController(w.recorder).Flush()
}
