package effects

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/pressly/goose/v3"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

// examples returns the code blocks of docs/steps.md in a language.
func examples(language string) (blocks []string) {
	page := string(must(os.ReadFile("../../docs/steps.md")))
	for _, match := range regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllStringSubmatch(page, -1) {
		blocks = append(blocks, match[1])
	}
	return blocks
}

func TestPageShowsTheTestedCode(t *testing.T) {
	_, tested, _ := strings.Cut(string(must(os.ReadFile("recipes_test.go"))), "// Shown in docs/steps.md from here on.\n")
	var shown string
	for _, block := range examples("go") {
		shown += "\n" + block
	}
	if shown == "" || shown != tested {
		t.Errorf("the page's Go blocks must be, in this order:\n%s", tested)
	}
}

// The schema that goose has applied then runs the page's first example.
func TestGooseAndCheckout(t *testing.T) {
	ctx, directory := t.Context(), t.TempDir()
	migrations := filepath.Join(directory, "migrations")
	expect(t, os.Mkdir(migrations, 0o700), nil)
	binary := must(filepath.Abs(cmp.Or(os.Getenv("CLAIMLOCK_BIN"), "../../../../target/debug/claimlock")))
	shell := exec.Command("sh", "-ec", `claimlock() { "$0" "$@"; }`+"\n"+examples("sh")[0], binary)
	shell.Dir = directory
	must(shell.Output())

	name := "s" + strings.ToLower(rand.Text())
	must(db.Exec("CREATE SCHEMA " + name))
	url := databaseURL + "?search_path=" + name
	app := must(sql.Open("pgx", url))
	defer app.Close()
	migrate := func(directory string) error {
		_, err := must(goose.NewProvider(goose.DialectPostgres, app, os.DirFS(directory))).Up(ctx)
		return err
	}
	control := t.TempDir()
	expect(t, os.WriteFile(control+"/1_claimlock.sql", append([]byte("-- +goose Up\n"), must(exec.Command(binary, "schema").Output())...), 0o600), nil)
	if err, ok := errors.AsType[*pgconn.PgError](migrate(control)); !ok || err.Code != "42601" {
		t.Fatalf("without the annotations: got %v, want a syntax error", err)
	}
	expect(t, migrate(migrations), nil)

	must(app.Exec("CREATE TABLE orders (id serial, key text)"))
	calls, request := must(openCallsPool(url)), claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.TakeOver}
	defer calls.Close()
	for range 2 {
		claim := begin(t, client, request)
		order, err := newCheckout(newShop(app, calls, func() error { return nil })).Run(ctx, claim, calls, 100)
		if err != nil || order != 1 {
			t.Errorf("got order %d and the error %v", order, err)
		}
		expect(t, claim.Abandon(ctx, claimlock.AbandonOptions{}), nil)
	}
}

func TestResultIsADecodedCopy(t *testing.T) {
	type receipt struct {
		At     time.Time
		Cents  any
		Secret string `json:"-"`
	}
	original := &receipt{time.Now(), 100, "secret"}
	decoded, err := claimlock.CallOnce(t.Context(), begin(t, client, newRequest()), db, "charge", claimlock.Call[*receipt]{
		Run:     func(context.Context, *claimlock.Try) (*receipt, error) { return original, nil },
		Recover: func(context.Context, string) (*receipt, error) { return nil, errTimeout },
	})
	expect(t, err, nil)
	if decoded.At == original.At || !decoded.At.Equal(original.At) || decoded.Cents != 100.0 || decoded.Secret != "" {
		t.Errorf("got %+v", decoded)
	}
}
