// Package claimlockecho runs Echo v5 handlers once per idempotency key.
package claimlockecho

import (
	"context"
	"net/http"

	"github.com/labstack/echo/v5"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/internal/adapter"
)

// Middleware is [claimlock.Client.Middleware] for an application or group. By default, it protects POST, PATCH
// and any other write that has a key.
func Middleware(client *claimlock.Client, options claimlock.HTTPOptions) echo.MiddlewareFunc {
	return adapt(client.Middleware(options), false)
}

// Route is like [Middleware] for one route. It protects all methods except GET, HEAD, OPTIONS and TRACE by default.
func Route(client *claimlock.Client, options claimlock.HTTPOptions) echo.MiddlewareFunc {
	return adapt(client.Middleware(options), true)
}

// Context returns the context of a request that is passed to a callback, such as [claimlock.HTTPOptions.Scope].
func Context(r *http.Request) *echo.Context {
	c, _ := r.Context().Value(adapter.ContextKey{}).(*echo.Context)
	return c
}

func adapt(protect func(http.Handler) http.Handler, route bool) echo.MiddlewareFunc {
	return func(next echo.HandlerFunc) echo.HandlerFunc {
		isBody := adapter.IsHandlerBody(next)
		return func(c *echo.Context) (err error) {
			request, response := c.Request(), c.Response()
			var recorded *echo.Response
			handler := &adapter.Handler{Context: c, Route: route, Matched: c.Path() != ""}
			handler.HandlerFunc = func(w http.ResponseWriter, r *http.Request) {
				c.SetRequest(r)
				if isBody {
					adapter.MarkBodyStarted(r.Context())
				}
				if claimlock.ClaimFrom(r.Context()) == claimlock.ClaimFrom(request.Context()) { // This layer records nothing.
					err = next(c)
					return
				}
				defer c.SetRequest(request)
				defer c.SetResponse(response)
				recorded = echo.NewResponse(w, c.Logger())
				c.SetResponse(recorded)
				if err = next(c); err != nil && !recorded.Committed {
					c.Echo().HTTPErrorHandler(c, err)
					handler.Failed = !recorded.Committed
				}
				handler.Expired = c.Request().Context().Err() == context.DeadlineExceeded
			}
			protect(handler).ServeHTTP(response, request)
			sent, _ := echo.UnwrapResponse(response)
			if err != nil && recorded != nil && (recorded.Committed || sent != nil && sent.Committed) {
				// Outer middleware needs the error, so Echo will handle it again. That output must not reach the client.
				if sent != nil {
					recorded.Status = sent.Status
				}
				c.SetResponse(recorded)
			}
			return err
		}
	}
}
