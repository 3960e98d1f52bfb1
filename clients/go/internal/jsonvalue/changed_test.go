package jsonvalue

import (
	"encoding/json"
	"testing"
	"time"
)

type cart struct {
	AmountCents int       `json:"amountCents"`
	Note        string    `json:"note,omitempty"`
	Items       []item    `json:"items,omitempty"`
	Rate        float32   `json:"rate"`
	At          time.Time `json:"at"`
}

type item struct{ SKU string }

func TestChanged(t *testing.T) {
	for text, want := range map[string]string{
		`{"amountCents": 4200}`:                       "",
		`{"AMOUNTCENTS": 4200}`:                       "",
		`{"note": "", "coupon": null, "items": []}`:   "",
		`{"rate": 1.50}`:                              "",
		`{"at": "2027-01-03T09:00:00.5+01:00"}`:       "",
		`{"cents": 4200}`:                             "$.cents",
		`{"amountCents": null}`:                       "$.amountCents",
		`{"items": [{"SKU": "a"}, {"article": "b"}]}`: "$.items[1].article",
		`{"rate": 16777217}`:                          "$.rate",
		`null`:                                        "$",
	} {
		var decoded cart
		if err := json.Unmarshal([]byte(text), &decoded); err != nil {
			t.Fatal(err)
		}
		if got := Changed([]byte(text), decoded); got != want {
			t.Errorf("%s: got %q, want %q", text, got, want)
		}
	}
}
