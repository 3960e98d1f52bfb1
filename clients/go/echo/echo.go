// Package claimlockecho runs Echo v4 handlers once per idempotency key.
package claimlockecho

import (
	"context"
	"net/http"

	"github.com/labstack/echo/v4"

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
func Context(r *http.Request) echo.Context {
	c, _ := r.Context().Value(adapter.ContextKey{}).(echo.Context)
	return c
}

func sameClaim(a, b *http.Request) bool {
	return claimlock.ClaimFrom(a.Context()) == claimlock.ClaimFrom(b.Context())
}

func adapt(protect func(http.Handler) http.Handler, route bool) echo.MiddlewareFunc {
	return func(next echo.HandlerFunc) echo.HandlerFunc {
		isBody := adapter.IsHandlerBody(next)
		return func(c echo.Context) (err error) {
			request, response := c.Request(), c.Response()
			var recorded *echo.Response
			handler := &adapter.Handler{Context: c, Route: route, Matched: c.Path() != ""}
			handler.HandlerFunc = func(w http.ResponseWriter, r *http.Request) {
				c.SetRequest(r)
				if isBody {
					adapter.MarkBodyStarted(r.Context())
				}
				if sameClaim(r, request) { // This layer records nothing.
					err = next(c)
					return
				}
				defer func() {
					// middleware.Timeout returns c to Echo's pool while the handler runs, so another request may have it.
					if handler.TimedOut.Load() || request.Context().Err() != nil && recorded.Writer != w && !sameClaim(c.Request(), r) {
						handler.TimedOut.Store(true)
						return
					}
					handler.Expired = c.Request().Context().Err() == context.DeadlineExceeded
					c.SetRequest(request)
					c.SetResponse(response)
				}()
				recorded = echo.NewResponse(w, c.Echo())
				c.SetResponse(recorded)
				if err = next(c); err != nil && !recorded.Committed {
					c.Error(err)
					handler.Failed = !recorded.Committed
				}
			}
			protect(handler).ServeHTTP(response, request)
			if err != nil && recorded != nil && (recorded.Committed || response.Committed) {
				// Outer middleware needs the error, so Echo will handle it again. That output must not reach the client.
				recorded.Status = response.Status
				c.SetResponse(recorded)
			}
			return err
		}
	}
}
