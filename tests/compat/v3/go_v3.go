// Uses what commit fe242b28 added to the Go client. It is never edited.
//
// It must replay the redirect which that client stored with RECORD set.
package main

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"github.com/gin-gonic/gin"
	"github.com/labstack/echo/v4"
	echov5 "github.com/labstack/echo/v5"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/claimlocktest"
	claimlockecho "github.com/claimlock/claimlock/clients/go/echo"
	claimlockechov5 "github.com/claimlock/claimlock/clients/go/echov5"
	claimlockgin "github.com/claimlock/claimlock/clients/go/gin"
)

type adapters[T any] []func(*claimlock.Client, claimlock.HTTPOptions) T

// These only have to compile.
var _ = adapters[gin.HandlerFunc]{claimlockgin.Middleware, claimlockgin.Route}
var _ = adapters[echo.MiddlewareFunc]{claimlockecho.Middleware, claimlockecho.Route}
var _ = adapters[echov5.MiddlewareFunc]{claimlockechov5.Middleware, claimlockechov5.Route}
var _ func(testing.TB, ...string) *claimlock.Client = claimlocktest.NewClient

func check(ok bool, details ...any) {
	if !ok {
		panic(fmt.Sprint(details...))
	}
}

func main() {
	ctx := context.Background()
	client, err := claimlock.FromEnv(claimlock.Config{Tenant: "stored-go", DisableLoadShedding: true})
	check(err == nil, err)
	defer client.Close()

	candidate := claimlock.LeadOptions{Holder: "a", Lease: time.Minute, Grace: time.Second, OnError: func(err error) { panic(err) }}
	check(client.Lead(ctx, "scheduler", candidate, func(ctx context.Context, term int64) error {
		for leader, err := range client.Observe(ctx, "scheduler", claimlock.ObserveOptions{}) {
			check(err == nil && *leader == claimlock.Leader{Holder: "a", FencingToken: term}, leader, err)
			return nil
		}
		panic("no leader was observed")
	}) == nil)

	resources := []claimlock.Resource{{Name: "b"}, {Name: "a", Shared: true, MaxHolders: 2}}
	check(client.WithLockAll(ctx, resources, claimlock.LockOptions{}, func(ctx context.Context, group *claimlock.LockGroup) error {
		leader, err := client.Leader(ctx, "b")
		check(err == nil && leader.FencingToken == group.FencingTokens["b"], leader, err)
		return group.Err()
	}) == nil)
	group, err := client.LockAll(ctx, resources, claimlock.LockOptions{Wait: time.Minute})
	check(err == nil && group.Release(ctx) == nil && group.Context().Err() != nil, err)

	protect := client.Middleware(claimlock.HTTPOptions{Scope: func(*http.Request) string { return "ann" }, OnLeaseOver: claimlock.TakeOver})
	post := func(path string, status int) {
		request, response := httptest.NewRequest(http.MethodPost, path, nil), httptest.NewRecorder()
		request.Header.Set("Idempotency-Key", "k")
		protect(http.RedirectHandler("/orders", status)).ServeHTTP(response, request)
		replayed := response.Header().Get("Idempotency-Replayed") == "true"
		check(response.Code == status && replayed == (os.Getenv("RECORD") == ""), response)
	}
	post("/moved", 308)
	post("/orders", 201)
}
