package history

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

const checkTimeout = 30 * time.Second

// Check returns the names of the keys whose operations are not linearizable. It saves the history of each in dir,
// as text and as Porcupine's visualization. A checker timeout is an error.
func Check(operations []Operation, rules Rules, dir string) (violations []string, err error) {
	byKey := map[Key][]Operation{}
	var end time.Duration
	for _, op := range operations {
		end = max(end, op.Return)
	}
	for _, op := range operations {
		if op.Outcome == Unknown && op.ByOperator() {
			op.Return = end
		}
		byKey[op.Key] = append(byKey[op.Key], op)
	}
	for key, operations := range byKey {
		m := model{rules, operations}
		spec := (&porcupine.NondeterministicModel{
			Init: func() []any { return []any{state{}} },
			Step: func(s, op, _ any) (next []any) {
				for _, s := range m.step(s.(state), op.(Operation)) {
					next = append(next, s)
				}
				return next
			},
			Equal:             func(a, b any) bool { return a.(state).equal(b.(state)) },
			DescribeOperation: func(op, _ any) string { return fmt.Sprint(op) },
		}).ToModel()
		var events []porcupine.Operation
		for _, op := range operations {
			events = append(events, porcupine.Operation{ClientId: op.Client, Input: op, Call: int64(op.Call), Return: int64(op.Return)})
		}
		switch result, info := porcupine.CheckOperationsVerbose(spec, events, checkTimeout); result {
		case porcupine.Unknown:
			return nil, fmt.Errorf("checker timed out on %s, which has %d operations", key.Name, len(events))
		case porcupine.Illegal:
			violations = append(violations, key.Name)
			text := describe(key, operations, info)
			path := filepath.Join(dir, key.Name)
			err = errors.Join(err, os.WriteFile(path+".txt", text, 0o600), porcupine.VisualizePath(spec, info, path+".html"))
		}
	}
	return violations, err
}

// describe lists the operations, and marks with "!" those that the longest legal order does not reach.
func describe(key Key, operations []Operation, info porcupine.LinearizationInfo) []byte {
	var longest []int
	for _, order := range info.PartialLinearizations()[0] {
		if len(order) > len(longest) {
			longest = order
		}
	}
	text := fmt.Appendf(nil, "%+v\n", key)
	for i, op := range operations {
		text = fmt.Appendln(text, map[bool]string{true: " ", false: "!"}[slices.Contains(longest, i)], op)
	}
	return text
}
