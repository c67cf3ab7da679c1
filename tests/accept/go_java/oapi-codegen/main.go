// Copies an order to its key's state and to an invoice, with the client from oapi-codegen.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"

	"billing/tidings"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	check(json.Unmarshal([]byte(`{"now_ms":1,"added_later":true}`), &tidings.ReportResult{}))

	ctx := context.Background()
	client, err := tidings.NewClientWithResponses(os.Args[1])
	check(err)
	lease, err := client.LeaseWithResponse(ctx, "billing", tidings.LeaseRequest{
		Topics: &[]string{"orders"},
		Plan:   &tidings.PlanRequest{StateVersion: new(int32(1))},
	})
	check(err)
	if lease.JSON200 == nil {
		log.Fatalf("%s", lease.Body)
	}
	event := lease.JSON200.Events[0]
	ack := tidings.Outcome{
		Token:   event.Token,
		Outcome: tidings.OutcomeKindAck,
		State:   &event.Data,
		Emit:    &[]tidings.EmittedEvent{{Topic: "invoices", Type: "invoice.sent.v1", Data: &event.Data}},
	}
	report, err := client.ReportWithResponse(ctx, "billing", tidings.Report{Outcomes: &[]tidings.Outcome{ack}})
	check(err)
	if report.JSON200 == nil {
		log.Fatalf("%s", report.Body)
	}
}
