// Copies an order to its key's state and to an invoice, with the client from openapi-generator.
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
	config := tidings.NewConfiguration()
	config.Servers = tidings.ServerConfigurations{{URL: os.Args[1]}}
	api := tidings.NewAPIClient(config).ConsumersAPI
	var plan tidings.PlanRequest
	plan.SetStateVersion(1)
	request := tidings.LeaseRequest{Topics: []string{"orders"}}
	request.SetPlan(plan)
	lease, _, err := api.Lease(ctx, "billing").LeaseRequest(request).Execute()
	check(err)
	event := lease.Events[0]
	ack := tidings.Outcome{
		Token:   event.Token,
		Outcome: tidings.OUTCOMEKIND_ACK,
		State:   event.Data,
		Emit:    []tidings.EmittedEvent{{Topic: "invoices", Type: "invoice.sent.v1", Data: event.Data}},
	}
	_, _, err = api.Report(ctx, "billing").Report(tidings.Report{Outcomes: []tidings.Outcome{ack}}).Execute()
	check(err)
}
