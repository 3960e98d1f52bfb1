package main

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/internal/httpmsg"
)

// shop is the order service of clients/conformance/orders.md.
type shop struct {
	orders, reads           atomic.Int64
	gates, flags, responses sync.Map

	mu          sync.Mutex
	runs, hooks map[string]int
}

type reference struct {
	Order int `json:"order"`
}

func serveOrders(client *claimlock.Client) error {
	listener, err := net.Listen("tcp", "127.0.0.1:"+cmp.Or(os.Getenv("PORT"), "0"))
	if err != nil {
		return err
	}
	s := &shop{
		runs:  map[string]int{},
		hooks: map[string]int{"claimed": 0, "replayed": 0, "conflict": 0, "mismatch": 0, "lost": 0, "storeError": 0},
	}
	fmt.Printf("listening on http://%s\n", listener.Addr())
	return http.Serve(listener, recoverPanics(s.routes(client)))
}

func (s *shop) routes(client *claimlock.Client) http.Handler {
	type options = claimlock.HTTPOptions
	protect := func(next http.Handler, change func(*options)) http.Handler {
		o := options{Scope: user, OnLeaseOver: claimlock.TakeOver, Lease: 3 * time.Second, OnEvent: s.countEvent}
		change(&o)
		return client.Middleware(o)(next)
	}
	defaults := func(*options) {}
	uncertain := func(o *options) { o.OnLeaseOver = claimlock.MarkUncertain }
	create := limit(http.HandlerFunc(s.create))

	mux := http.NewServeMux()
	for pattern, change := range map[string]func(*options){
		"POST /orders":             defaults,
		"PATCH /orders/patch":      defaults,
		"PUT /orders/marked":       defaults,
		"DELETE /orders/marked":    defaults,
		"POST /orders/optional":    func(o *options) { o.Optional = true },
		"POST /orders/waiting":     func(o *options) { o.Wait = 5 * time.Second },
		"POST /orders/uncertain":   uncertain,
		"POST /orders/open":        func(o *options) { o.FailOpen = true },
		"POST /orders/reference":   func(o *options) { o.StoreAs, o.Restore = storeAs, s.restore },
		"POST /orders/keep-errors": func(o *options) { o.StoreStatus = func(int) bool { return true } },
		"POST /orders/drop-4xx":    func(o *options) { o.StoreStatus = func(status int) bool { return status < 300 } },
		"POST /orders/brief":       func(o *options) { o.ResponseRetention = time.Second },
		"POST /orders/shaped": func(o *options) {
			o.ProblemBody = func(_ *http.Request, p claimlock.Problem) any { return object{"error": object{"code": p.Kind}} }
		},
	} {
		mux.Handle(pattern, protect(create, change))
	}
	application := http.NewServeMux()
	application.Handle("/orders/any", create)
	mux.Handle("PUT /orders/any", protect(application, defaults))
	mux.Handle("DELETE /orders/any", protect(application, defaults))
	mux.Handle("POST /orders/private", authenticate(protect(create, defaults)))
	mux.Handle("POST /orders/nested", protect(protect(create, uncertain), defaults))
	mux.Handle("POST /orders/timed", http.TimeoutHandler(protect(create, defaults), 2*time.Second, ""))
	mux.Handle("POST /orders/cors", allowOrigins(protect(create, defaults)))
	mux.Handle("POST /orders/{$}", protect(http.RedirectHandler("/orders", http.StatusTemporaryRedirect), defaults))
	mux.Handle("POST /orders/moved", protect(http.RedirectHandler("/orders", http.StatusPermanentRedirect), defaults))
	mux.Handle("GET /orders/{order}", protect(http.HandlerFunc(s.read), defaults))

	mux.HandleFunc("GET /live", func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNoContent) })
	for pattern, counts := range map[string]map[string]int{"GET /runs": s.runs, "GET /hooks": s.hooks} {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, _ *http.Request) {
			s.mu.Lock()
			defer s.mu.Unlock()
			w.Header().Set("Content-Type", "application/json")
			_ = json.NewEncoder(w).Encode(counts)
		})
	}
	mux.HandleFunc("POST /gates/{name}", func(w http.ResponseWriter, r *http.Request) {
		s.gate(r.PathValue("name")).open()
		w.WriteHeader(http.StatusNoContent)
	})
	mux.HandleFunc("GET /flags/{name}", func(w http.ResponseWriter, r *http.Request) {
		if _, ok := s.flags.Load(r.PathValue("name")); !ok {
			w.WriteHeader(http.StatusNotFound)
		}
	})
	return mux
}

func user(r *http.Request) string { return cmp.Or(r.Header.Get("X-User"), "anonymous") }

func authenticate(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("X-User") == "" {
			http.Error(w, "unauthorized", http.StatusUnauthorized)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func limit(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if status, err := strconv.Atoi(r.Header.Get("X-Limit")); err == nil {
			http.Error(w, "limited", status)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func allowOrigins(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if origin := r.Header.Get("Origin"); origin == "https://a.example" || origin == "https://b.example" {
			w.Header().Set("Access-Control-Allow-Origin", origin)
		}
		next.ServeHTTP(w, r)
	})
}

// recoverPanics responds with 500, as the recovery middleware of the common routers does.
func recoverPanics(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() {
			switch failure := recover(); failure {
			case nil:
			case http.ErrAbortHandler:
				panic(failure)
			default:
				log.Print("panic: ", failure)
				http.Error(w, "internal error", http.StatusInternalServerError)
			}
		}()
		next.ServeHTTP(w, r)
	})
}

func (s *shop) count(counts map[string]int, name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	counts[name]++
}

func (s *shop) countEvent(_ context.Context, event claimlock.Event) {
	switch event.Outcome {
	case "claimed", "replayed", "mismatch", "lost":
		s.count(s.hooks, event.Outcome)
	case "in-flight", "uncertain":
		s.count(s.hooks, "conflict")
	default:
		if event.Err != nil {
			s.count(s.hooks, "storeError")
		}
	}
}

type gate struct {
	opened <-chan struct{}
	open   func()
}

func (s *shop) gate(name string) gate {
	opened := make(chan struct{})
	g, _ := s.gates.LoadOrStore(name, gate{opened, sync.OnceFunc(func() { close(opened) })})
	return g.(gate)
}

func (s *shop) read(w http.ResponseWriter, r *http.Request) {
	reads := s.reads.Add(1)
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("X-Reads", fmt.Sprint(reads))
	fmt.Fprintf(w, `{"order":%s,"reads":%d}`, r.PathValue("order"), reads)
}

func storeAs(_ *http.Request, response *claimlock.HTTPResponse) (any, error) {
	order, err := strconv.Atoi(response.Header.Get("X-Order"))
	return reference{order}, err
}

func (s *shop) restore(_ *http.Request, stored json.RawMessage) (*claimlock.HTTPResponse, error) {
	var ref reference
	err := json.Unmarshal(stored, &ref)
	value, _ := s.responses.Load(ref.Order)
	response, _ := value.(*claimlock.HTTPResponse)
	return response, err
}

func (s *shop) create(w http.ResponseWriter, r *http.Request) {
	key, _ := httpmsg.ParseKey(r.Header.Values("Idempotency-Key"))
	s.count(s.runs, key)
	body, _ := io.ReadAll(r.Body)
	steps := map[string]string{}
	for step := range strings.SplitSeq(r.Header.Get("X-Do"), ";") {
		name, value, _ := strings.Cut(step, "=")
		steps[name] = cmp.Or(value, "true")
	}
	claim := claimlock.ClaimFrom(r.Context())
	if name := steps["gate"]; name != "" {
		<-s.gate(name).opened
	}
	if steps["until-lost"] != "" {
		<-r.Context().Done()
	}
	if steps["checkpoint"] != "" {
		if err := claim.SaveCheckpoint(r.Context(), []byte("started")); err != nil {
			panic(err)
		}
	}
	if status, err := strconv.Atoi(steps["refuse"]); err == nil {
		if status/100 == 3 {
			w.Header().Set("Location", "/receipt")
		}
		http.Error(w, "refused", status)
		return
	}
	if steps["throw-no-effect"] != "" {
		claim.SetNoEffect()
	}
	if steps["throw"]+steps["throw-no-effect"] != "" {
		panic("requested by X-Do")
	}

	order, header := int(s.orders.Add(1)), w.Header()
	header.Set("X-Order", strconv.Itoa(order))
	status, chunks := render(header, order, steps, r, body)
	if r.URL.Path == "/orders/reference" {
		s.responses.Store(order, &claimlock.HTTPResponse{Status: status, Header: header.Clone(), Body: bytes.Join(chunks, nil)})
	}
	header.Set("Set-Cookie", fmt.Sprintf("session=%d; Path=/", order))
	if claim != nil {
		header.Set("X-Attempt", fmt.Sprint(claim.Attempt))
		header.Set("X-Taken-Over", fmt.Sprint(claim.TakenOver))
		header.Set("X-Downstream", claim.DownstreamKey("payment"))
	}
	if name := steps["background"]; name != "" {
		go func() {
			<-s.gate(name).opened
			s.flags.Store(name, true)
		}()
	}
	w.WriteHeader(status)
	for _, chunk := range chunks {
		_, _ = w.Write(chunk)
		if len(chunks) > 1 {
			_ = http.NewResponseController(w).Flush()
		}
	}
}

// render sets the headers of the response that the steps ask for, and returns its status and writes.
func render(header http.Header, order int, steps map[string]string, r *http.Request, body []byte) (int, [][]byte) {
	if steps["hop"] != "" {
		header.Set("Connection", "X-Hop")
		header.Set("X-Hop", "1")
		header.Set("Keep-Alive", "timeout=7")
		header.Set("Proxy-Authenticate", "Basic")
	}
	if steps["credential"] != "" {
		header.Set("Authorization", fmt.Sprint("Bearer secret-", order))
	}
	if steps["twice"] != "" {
		header["Link"] = []string{fmt.Sprintf(`</orders/%d>; rel="self"`, order), `</orders>; rel="collection"`}
	}
	requested, _ := strconv.Atoi(steps["status"])
	status := cmp.Or(requested, http.StatusCreated)
	switch {
	case steps["empty"] != "":
		return http.StatusNoContent, nil
	case steps["binary"] != "":
		header.Set("Content-Type", "application/octet-stream")
		return status, [][]byte{pattern(256, 256)}
	case steps["stream"] != "":
		header.Set("Content-Type", "text/plain")
		return status, bytes.SplitAfter(fmt.Appendf(nil, "one of %[1]d,two of %[1]d,three of %[1]d", order), []byte(","))
	case steps["big"] != "":
		header.Set("Content-Type", "application/octet-stream")
		size, _ := strconv.Atoi(steps["big"])
		return status, slices.Collect(slices.Chunk(pattern(size, 251), 64<<10))
	case requested != 0:
		header.Set("Content-Type", "application/problem+json")
		return status, [][]byte{fmt.Appendf(nil, `{"type":"about:blank","status":%d,"order":%d}`, status, order)}
	}
	header.Set("Content-Type", "application/json")
	header.Set("Location", fmt.Sprintf("/orders/%d", order))
	header.Set("Cache-Control", "no-store")
	created := struct {
		Order  int    `json:"order"`
		Item   any    `json:"item"`
		Amount any    `json:"amount"`
		By     string `json:"by"`
	}{Amount: len(body)}
	if httpmsg.IsJSON(r.Header.Get("Content-Type")) {
		_ = json.Unmarshal(body, &created)
	}
	created.Order, created.By = order, user(r)
	text, _ := json.Marshal(created)
	if steps["gzip"] != "" {
		header.Set("Content-Encoding", "gzip")
		header.Set("Vary", "Accept-Encoding")
		var compressed bytes.Buffer
		writer := gzip.NewWriter(&compressed)
		_, _ = writer.Write(text)
		_ = writer.Close()
		text = compressed.Bytes()
	}
	return status, [][]byte{text}
}

func pattern(size, period int) []byte {
	data := make([]byte, size)
	for i := range data {
		data[i] = byte(i % period)
	}
	return data
}
