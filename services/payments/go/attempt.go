package main

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"time"
)

// ErrCancelled is returned by a step or a wait whose event or run was cancelled.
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

	HasSteps     bool        `json:"has_steps"`
	UncheckedKey string      `json:"unchecked_key"`
	Activation   *activation `json:"activation"`
}

// Outcome ends an attempt. An ack commits State and Emit atomically.
type Outcome struct {
	Token string `json:"token"`
	Kind  string `json:"outcome"`
	Error string `json:"error,omitempty"`
	State any    `json:"state,omitempty"`
	Emit  []Emit `json:"emit,omitempty"`
	Turn  *turn  `json:"turn,omitempty"`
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

// stepCall is a step's function. It takes the idempotency key.
type stepCall func(string) (any, error)

// Stepper records steps. It is an *Attempt or a *Workflow.
type Stepper interface {
	step(ctx context.Context, name string, call stepCall) (json.RawMessage, error)
}

// Step returns the recorded result with this name, or runs call and records its result.
// A crash between the two repeats the call with the same idempotency key.
func Step[T any](ctx context.Context, s Stepper, name string, call func(string) (T, error)) (T, error) {
	var result T
	text, err := s.step(ctx, name, func(key string) (any, error) { return call(key) })
	if err == nil && text != nil {
		err = json.Unmarshal(text, &result)
	}
	return result, err
}

func (a *Attempt) step(ctx context.Context, name string, call stepCall) (json.RawMessage, error) {
	recorded, page, err := a.findStep(ctx, name)
	switch {
	case err != nil:
		return nil, err
	case recorded.State == "succeeded":
		return recorded.Result, nil
	case page.Cancelling:
		return nil, a.cancelStep(ctx, name)
	}
	return a.callStep(ctx, name, page.KeyPrefix, call)
}

// findStep opens the event's steps. The step that it returns is empty if none has this name.
func (a *Attempt) findStep(ctx context.Context, name string) (recordedStep, stepPage, error) {
	var found recordedStep
	var page stepPage
	for next := new(int); next != nil; next = page.NextStep {
		page = stepPage{}
		request := object{"token": a.Token, "from_step": *next}
		if err := a.post(ctx, "steps/open", request, &page); err != nil {
			return found, page, err
		}
		for _, step := range page.Steps {
			if step.Name == name {
				return step, page, nil
			}
		}
	}
	return found, page, nil
}

func (a *Attempt) callStep(ctx context.Context, name, keyPrefix string, call stepCall) (json.RawMessage, error) {
	started := time.Now()
	hash := sha256.Sum256([]byte(keyPrefix + "\n" + name))
	value, err := call(hex.EncodeToString(hash[:16]))
	if err != nil {
		return nil, err
	}
	result, err := json.Marshal(value)
	if err != nil {
		return nil, err
	}

	step := object{
		"name":        name,
		"result":      json.RawMessage(result),
		"started_ms":  started.UnixMilli(),
		"duration_ms": time.Since(started).Milliseconds(),
	}
	var response struct {
		Earlier *recordedStep `json:"step"`
	}
	err = a.post(ctx, "steps", object{"token": a.Token, "step": step}, &response)
	switch {
	case err != nil:
		return nil, err
	case response.Earlier == nil:
		return result, nil
	case response.Earlier.State != "succeeded":
		return nil, fmt.Errorf("the step %q is already recorded as %s", name, response.Earlier.State)
	}
	return response.Earlier.Result, nil
}

// cancelStep returns ErrCancelled once it has recorded the step as cancelled.
func (a *Attempt) cancelStep(ctx context.Context, name string) error {
	step := object{"name": name, "state": "cancelled", "started_ms": time.Now().UnixMilli(), "duration_ms": 0}
	if err := a.post(ctx, "steps", object{"token": a.Token, "step": step}, nil); err != nil {
		return err
	}
	return ErrCancelled
}

func (a *Attempt) post(ctx context.Context, route string, body, result any) error {
	return a.worker.client.PostUntilAnswered(ctx, a.worker.path(route), body, result)
}
