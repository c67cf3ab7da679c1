// Payments charges each order once, and keeps a running total per customer.
// With the argument "approvals", it runs the approval workflow instead.
//
// This file and approvals.go are the business logic. The other files speak the tidings protocol.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"log/slog"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"
)

// Order is the payload of order.placed.v1. The event's key is the customer.
type Order struct {
	OrderID int64 `json:"order_id"`
	Cents   int64 `json:"cents"`
}

// Customer is the state of one key.
type Customer struct {
	TotalCents int64 `json:"total_cents"`
}

// Payment is the payload of payment.received.v1.
type Payment struct {
	OrderID    int64  `json:"order_id"`
	Receipt    string `json:"receipt"`
	TotalCents int64  `json:"total_cents"`
}

func pay(ctx context.Context, attempt *Attempt) (Outcome, error) {
	var order Order
	if err := json.Unmarshal(attempt.Data, &order); err != nil {
		return Outcome{Kind: "undecodable", Error: err.Error()}, nil
	}
	if order.OrderID <= 0 || order.Cents <= 0 {
		return Outcome{Kind: "dead_letter", Error: "order_id and cents must be positive"}, nil
	}
	var customer Customer
	if err := attempt.LoadState(&customer); err != nil {
		return Outcome{Kind: "unreadable_state", Error: err.Error()}, nil
	}

	receipt, err := Step(ctx, attempt, "charge", func(idempotencyKey string) (string, error) {
		return charge(ctx, order, idempotencyKey)
	})
	if err != nil {
		return Outcome{}, err
	}

	customer.TotalCents += order.Cents
	payment := Payment{OrderID: order.OrderID, Receipt: receipt, TotalCents: customer.TotalCents}
	event := Emit{Topic: "payments", Type: "payment.received.v1", Key: attempt.Key, Data: payment}
	return Outcome{Kind: "ack", State: customer, Emit: []Emit{event}}, nil
}

// charge simulates a payment provider that takes CHARGE_MS milliseconds.
func charge(ctx context.Context, order Order, idempotencyKey string) (string, error) {
	slog.Info("charging", "order", order.OrderID, "idempotency_key", idempotencyKey)
	millis, _ := strconv.Atoi(os.Getenv("CHARGE_MS"))
	if err := sleep(ctx, time.Duration(millis)*time.Millisecond); err != nil {
		return "", err
	}
	return rand.Text(), nil
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	if len(os.Args) > 1 && os.Args[1] == "approvals" {
		NewWorkflowWorker(ClientFromEnv(), "approvals", approve, submitted, decided).Run(ctx)
		return
	}
	plan := Plan{
		Workers:      16,
		StateVersion: 1,
		Handlers:     []Route{{Topic: "orders", Type: "order.placed.v1"}},
	}
	NewWorker(ClientFromEnv(), "payments", plan, pay).Run(ctx)
}
