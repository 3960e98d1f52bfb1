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

// price also reads the former name of its member.
type price struct{ Cents int }

func (p *price) UnmarshalJSON(text []byte) error {
	var stored struct{ Cents, Amount int }
	err := json.Unmarshal(text, &stored)
	p.Cents = stored.Cents + stored.Amount
	return err
}

func TestCheckRenames(t *testing.T) {
	type order struct {
		item
		Total  int `json:"total,omitempty"`
		Items  map[string][]*item
		Prices []price
	}
	for text, refused := range map[string]bool{
		`{"SKU": "a"}`: false, // Added.
		`{"sku": "a", "total": 1, "items": null, "prices": null, "coupon": "x"}`: false, // Removed.
		`{"Items": {"a": [{"SKU": "a", "colour": "red"}]}}`:                      false, // Added and removed, in different objects.
		`{"Prices": [{"Amount": 1}, {"Amount": 2}]}`:                             false,
		`{"sum": 0}`: false,
		`{"SKU": "a", "sum": 1, "Items": null, "Prices": null}`:       true,
		`{"article": "a", "total": 1, "Items": null, "Prices": null}`: true,
		`{"items": {"a": [{"SKU": "a"}, {"article": "b"}]}}`:          true,
		`{"Prices": [{"Value": 1}]}`:                                  true,
	} {
		var decoded order
		if err := json.Unmarshal([]byte(text), &decoded); err != nil {
			t.Fatal(err)
		}
		if err := CheckRenames([]byte(text), decoded); (err != nil) != refused {
			t.Errorf("%s: got %v", text, err)
		}
	}
}
