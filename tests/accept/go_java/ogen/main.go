// Copies an order to its key's state and to an invoice, with the client from ogen.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"

	"github.com/ogen-go/ogen/ogenerrors"

	"billing/tidings"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

type noCredential struct{}

func (noCredential) Bearer(context.Context, tidings.OperationName) (tidings.Bearer, error) {
	return tidings.Bearer{}, ogenerrors.ErrSkipClientSecurity
}

func main() {
	check(json.Unmarshal([]byte(`{"now_ms":1,"added_later":true}`), &tidings.ReportResult{}))

	ctx := context.Background()
	client, err := tidings.NewClient(os.Args[1], noCredential{})
	check(err)
	lease, err := client.Lease(ctx, &tidings.LeaseRequest{
		Topics: tidings.NewOptNilStringArray([]string{"orders"}),
		Plan:   tidings.NewOptNilPlanRequest(tidings.PlanRequest{StateVersion: tidings.NewOptNilInt32(1)}),
	}, tidings.LeaseParams{Service: "billing"})
	check(err)
	event := lease.Events[0]
	ack := tidings.Outcome{Token: event.Token, Outcome: tidings.OutcomeKindAck, State: event.Data}
	ack.Emit.SetTo([]tidings.EmittedEvent{{Topic: "invoices", Type: "invoice.sent.v1", Data: event.Data}})
	report := tidings.Report{Outcomes: tidings.NewOptNilOutcomeArray([]tidings.Outcome{ack})}
	_, err = client.Report(ctx, &report, tidings.ReportParams{Service: "billing"})
	check(err)
}
