package main

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"time"
)

// Claim is a request for money. The event's key names the claim.
type Claim struct {
	Cents int64 `json:"cents"`
}

// Decision is a manager's answer to the claim with the same key.
type Decision struct {
	Approved bool `json:"approved"`
}

var (
	submitted = EventType[Claim]{Topic: "claims", Type: "claim.submitted.v1"}
	decided   = EventType[Decision]{Topic: "claims", Type: "claim.decided.v1"}
)

// approve mails a manager up to three times, and pays the claim if they approve it in time.
func approve(ctx context.Context, wf *Workflow, claim Claim) (string, error) {
	if claim.Cents <= 0 {
		return "", fmt.Errorf("%w: cents must be positive", ErrFatal)
	}
	for n := range 3 {
		if err := perform(ctx, wf, fmt.Sprint("mail-", n)); err != nil {
			return "", err
		}
		decision, err := Receive(ctx, wf, fmt.Sprint("decision-", n), decided, reminderInterval())
		switch {
		case err != nil:
			return "", err
		case decision == nil:
			continue
		case !decision.Approved:
			return "rejected", perform(ctx, wf, "reject")
		}
		if err := perform(ctx, wf, "pay"); err != nil {
			return "", err
		}
		return "paid", perform(ctx, wf, "confirm")
	}
	return "expired", perform(ctx, wf, "expire")
}

// perform calls a fake bank or mail server in a step. The step named in SLOW_STEP takes a minute.
func perform(ctx context.Context, wf *Workflow, name string) error {
	_, err := Step(ctx, wf, name, func(idempotencyKey string) (string, error) {
		slog.Info("calling", "claim", wf.Key, "step", name, "idempotency_key", idempotencyKey)
		if name == os.Getenv("SLOW_STEP") {
			return "ok", sleep(ctx, time.Minute)
		}
		return "ok", nil
	})
	return err
}

// reminderInterval is REMINDER_MS milliseconds, or a day.
func reminderInterval() time.Duration {
	if millis, err := strconv.Atoi(os.Getenv("REMINDER_MS")); err == nil {
		return time.Duration(millis) * time.Millisecond
	}
	return 24 * time.Hour
}
