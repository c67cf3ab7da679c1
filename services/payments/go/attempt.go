package main

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"time"
)

// ErrCancelled is returned by a step whose event was cancelled.
var ErrCancelled = errors.New("the event was cancelled")

// Event is a leased event. Payloads stay raw, because decoding into `any` would round numbers.
type Event struct {
	Token   string          `json:"token"`
	Topic   string          `json:"topic"`
	Offset  uint64          `json:"offset"`
	ID      string          `json:"id"`
	Attempt int             `json:"attempt"`
	Fence   uint64          `json:"fence"`
	Type    string          `json:"type"`
	Key     string          `json:"key"`
	Data    json.RawMessage `json:"data"`
	State   struct {
		Value json.RawMessage `json:"value"`
	} `json:"state"`
}

// Outcome ends an attempt. An ack commits State and Emit atomically.
type Outcome struct {
	Token string `json:"token"`
	Kind  string `json:"outcome"`
	Error string `json:"error,omitempty"`
	State any    `json:"state,omitempty"`
	Emit  []Emit `json:"emit,omitempty"`
}

// Emit is an event that a handler emits.
type Emit struct {
	Topic string `json:"topic"`
	Type  string `json:"type"`
	Key   string `json:"key,omitempty"`
	Data  any    `json:"data"`
}

// Attempt is one handler call.
type Attempt struct {
	Event
	worker    *Worker
	started   time.Time
	interrupt context.CancelCauseFunc
	returned  chan struct{} // Closed once the handler has returned.
}

// LoadState decodes the key's state. It leaves state unchanged if the key has none.
func (a *Attempt) LoadState(state any) error {
	if a.State.Value == nil {
		return nil
	}
	return json.Unmarshal(a.State.Value, state)
}

// isOverdue reports whether the handler is still running after its timeout.
func (a *Attempt) isOverdue() bool {
	select {
	case <-a.returned:
		return false
	default:
		return time.Since(a.started) > handlerTimeout
	}
}

type recordedStep struct {
	Name   string          `json:"name"`
	State  string          `json:"state"`
	Result json.RawMessage `json:"result"`
}

type stepPage struct {
	KeyPrefix  string         `json:"key_prefix"`
	Steps      []recordedStep `json:"steps"`
	NextStep   *int           `json:"next_step"`
	Cancelling bool           `json:"cancelling"`
}

// Step returns the recorded result with this name, or runs call and records its result.
// A crash between the two repeats the call with the same idempotency key.
func Step[T any](ctx context.Context, a *Attempt, name string, call func(string) (T, error)) (T, error) {
	client, path := a.worker.client, a.worker.path("steps")
	var result T
	var page stepPage
	for next := new(int); next != nil; next = page.NextStep {
		page = stepPage{}
		request := object{"token": a.Token, "from_step": *next}
		if err := client.PostUntilAnswered(ctx, path+"/open", request, &page); err != nil {
			return result, err
		}
		for _, step := range page.Steps {
			if step.Name == name && step.State == "succeeded" {
				return decode[T](step.Result)
			}
		}
	}

	started := time.Now()
	step := object{"name": name, "started_ms": started.UnixMilli()}
	if page.Cancelling {
		step["state"] = "cancelled"
	} else {
		hash := sha256.Sum256([]byte(page.KeyPrefix + "\n" + name))
		var err error
		if result, err = call(hex.EncodeToString(hash[:16])); err != nil {
			return result, err
		}
		step["result"] = result
	}
	step["duration_ms"] = time.Since(started).Milliseconds()

	var response struct {
		Earlier *recordedStep `json:"step"`
	}
	err := client.PostUntilAnswered(ctx, path, object{"token": a.Token, "step": step}, &response)
	switch {
	case err != nil:
		return result, err
	case page.Cancelling:
		return result, ErrCancelled
	case response.Earlier != nil:
		return decode[T](response.Earlier.Result)
	}
	return result, nil
}

func decode[T any](text json.RawMessage) (T, error) {
	var value T
	err := json.Unmarshal(text, &value)
	return value, err
}
