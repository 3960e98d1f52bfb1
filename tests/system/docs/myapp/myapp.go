// Package example has the reader's own functions, and a driver for an example. test_common_jobs.py describes the protocol.
package example

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"reflect"
	"strings"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/jackc/pgx/v5"
)

var lines, address = bufio.NewScanner(os.Stdin), "127.0.0.1:" + os.Getenv("PORT")
var enqueue, exportAccount, sendDigest, sendEmail = work, work, work, work

func work(_ context.Context, argument any) error {
	encoded, _ := json.Marshal(argument)
	fmt.Println("work", string(encoded))
	if lines.Scan(); lines.Text() == "fail" {
		return errors.New("timeout")
	}
	return nil
}

func buildReport(ctx context.Context) (string, error) { return "", work(ctx, nil) }

func saveReport(ctx context.Context, tx pgx.Tx, _ string) error {
	_, err := tx.Exec(ctx, "INSERT INTO reports DEFAULT VALUES")
	return err
}

func serve(functions map[string]any) {
	if main, ok := functions["main"].(func()); ok {
		main()
	}
	client, _ := claimlock.FromEnv(claimlock.Config{})
	for fmt.Println("ready"); lines.Scan(); {
		name, encoded, _ := strings.Cut(lines.Text(), " ")
		function, output := reflect.ValueOf(functions[name]), "done"
		argument := reflect.New(function.Type().In(2))
		_ = json.Unmarshal([]byte(encoded), argument.Interface())
		for _, result := range function.Call([]reflect.Value{reflect.ValueOf(context.Background()), reflect.ValueOf(client), argument.Elem()}) {
			if err, ok := result.Interface().(error); ok {
				output = "error " + err.Error()
			} else if text, ok := result.Interface().(string); ok {
				output = text
			}
		}
		fmt.Println(output)
	}
}
