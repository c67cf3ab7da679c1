package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"
)

// A run commits after this many signals, so that a full buffer never ends up in one commit.
const signalsPerTurnMax = 32

var (
	// ErrFatal fails the run when its function returns it, or an error that wraps it.
	ErrFatal = errors.New("fatal")

	errSuspended = errors.New("the run is waiting")
	// errMistake pauses the key, so that you can deploy a fix and resume the run.
	errMistake = errors.New("the run cannot continue")
)

// EventType is a workflow's start event or signal, with the payload T.
type EventType[T any] Route

// SignalType is an EventType with any payload.
type SignalType interface {
	route() Route
	check(data json.RawMessage) error
}

func (t EventType[T]) route() Route { return Route(t) }

func (t EventType[T]) check(data json.RawMessage) error {
	_, err := t.decode(data)
	return err
}

func (t EventType[T]) decode(data json.RawMessage) (*T, error) {
	var payload *T
	if err := json.Unmarshal(data, &payload); err != nil {
		return nil, fmt.Errorf("cannot decode %s: %w", t.Type, err)
	}
	if payload == nil {
		return nil, fmt.Errorf("%s has no payload", t.Type)
	}
	return payload, nil
}

// Workflow replays a run's function, which is called from its top whenever the run wakes up.
//
// A wait stops the function by returning an error, so return every error from an operation.
// After any error but ErrCancelled, all later operations fail too. Use it from one goroutine,
// and never inside a step.
type Workflow struct {
	// Key is the start event's key.
	Key string

	attempt        *Attempt
	activation     *activation
	records        map[string]record
	usedNames      map[string]bool
	hasReachedWait bool
	nSignals       int
	turn           turn
	stop           error // Once set, this decides the outcome, whatever the function returns.
}

type activation struct {
	Input     json.RawMessage `json:"input"`
	KeyPrefix string          `json:"key_prefix"`
	// Wait is where the run stopped last. Its name is empty in a new run.
	Wait struct {
		Name     string `json:"name"`
		Kind     string `json:"kind"`
		TimedOut bool   `json:"timed_out"`
	} `json:"wait"`
	Cancelling  bool             `json:"cancelling"`
	Records     []record         `json:"records"`
	NextRecords string           `json:"next_records"`
	Signals     []bufferedSignal `json:"signals"`
	NextSignals string           `json:"next_signals"`
}

type activationPage struct {
	Records []record         `json:"records"`
	Signals []bufferedSignal `json:"signals"`
	Next    string           `json:"next"`
}

type record struct {
	Name  string          `json:"name"`
	Kind  string          `json:"kind"`
	State string          `json:"state"`
	Type  string          `json:"type"`
	Value json.RawMessage `json:"value"`
}

type bufferedSignal struct {
	Place string          `json:"place"`
	Type  string          `json:"type"`
	Data  json.RawMessage `json:"data"`
}

type turn struct {
	Records            []object `json:"records"`
	CancellationRaised bool     `json:"cancellation_raised"`
	Ending             string   `json:"ending"`
	Wait               object   `json:"wait,omitempty"`
	Value              any      `json:"value,omitempty"`
	Error              string   `json:"error,omitempty"`
}

// NewWorkflowWorker creates a worker that runs function for each start event.
// An error from function retries it, unless that is ErrFatal or ErrCancelled.
func NewWorkflowWorker[In, Out any](
	client *Client,
	service string,
	function func(context.Context, *Workflow, In) (Out, error),
	start EventType[In],
	signals ...SignalType,
) *Worker {
	checks := map[string]func(json.RawMessage) error{start.Type: start.check}
	receives := []Route{}
	for _, signal := range signals {
		checks[signal.route().Type] = signal.check
		receives = append(receives, signal.route())
	}
	route := Route{Topic: start.Topic, Type: start.Type, Cancellable: true, Workflow: object{"receives": receives}}
	plan := Plan{Workers: 16, StateVersion: 1, Handlers: []Route{route}}

	return NewWorker(client, service, plan, func(ctx context.Context, attempt *Attempt) (Outcome, error) {
		// Timers need no check. An event with steps has had effects, so its run must settle it.
		if check, ok := checks[attempt.Type]; ok && !attempt.HasSteps {
			if err := check(attempt.Data); err != nil {
				return Outcome{Kind: "dead_letter", Error: err.Error()}, nil
			}
			if attempt.UncheckedKey == "address" {
				return Outcome{Kind: "dead_letter", Error: "a bridge has only guessed the key"}, nil
			}
		}
		if attempt.Activation == nil {
			return Outcome{Kind: "ack"}, nil
		}
		wf, err := loadWorkflow(ctx, attempt)
		if err != nil {
			return Outcome{}, err
		}
		input, err := start.decode(attempt.Activation.Input)
		if err != nil {
			return wf.finish(nil, wf.mistake("%v", err))
		}
		return wf.finish(function(ctx, wf, *input))
	})
}

// Sleep waits without occupying a worker.
func (wf *Workflow) Sleep(name string, duration time.Duration) error {
	recorded, err := wf.beginWait(name, "sleep")
	if recorded != nil || err != nil {
		return err
	}
	return wf.cancelOrSuspend(newWait(name, "sleep", duration))
}

// Receive waits for a signal, and returns its payload. At the timeout, it returns nil.
func Receive[T any](ctx context.Context, wf *Workflow, name string, signal EventType[T], timeout time.Duration) (*T, error) {
	received, err := wf.beginWait(name, "receive")
	if received == nil && err == nil {
		received, err = wf.receive(ctx, name, signal.Type, timeout)
	}
	if err != nil || received.State == "timed_out" {
		return nil, err
	}
	if received.Type != signal.Type {
		return nil, wf.mistake("%q has received %s, but now expects %s", name, received.Type, signal.Type)
	}
	payload, err := signal.decode(received.Value)
	if err != nil {
		return nil, wf.mistake("%q: %v", name, err)
	}
	return payload, nil
}

func loadWorkflow(ctx context.Context, attempt *Attempt) (*Workflow, error) {
	wf := &Workflow{
		Key:            attempt.Key,
		attempt:        attempt,
		activation:     attempt.Activation,
		records:        map[string]record{},
		usedNames:      map[string]bool{},
		hasReachedWait: attempt.Activation.Wait.Name == "",
	}
	page := activationPage{Records: wf.activation.Records, Next: wf.activation.NextRecords}
	for {
		for _, recorded := range page.Records {
			wf.records[recorded.Name] = recorded
		}
		if page.Next == "" {
			return wf, nil
		}
		var err error
		if page, err = wf.readPage(ctx, page.Next); err != nil {
			return nil, err
		}
	}
}

// finish turns what the function has returned into the attempt's outcome.
func (wf *Workflow) finish(result any, err error) (Outcome, error) {
	switch {
	case wf.stop == errSuspended:
		wf.turn.Ending = "waiting"
	case errors.Is(wf.stop, errMistake):
		return Outcome{Kind: "step_failed", Error: wf.stop.Error()}, nil
	case wf.stop != nil:
		return Outcome{}, wf.stop
	case err != nil && !errors.Is(err, ErrFatal) && !errors.Is(err, ErrCancelled):
		return Outcome{}, err
	case !wf.hasReachedWait:
		return Outcome{Kind: "step_failed", Error: wf.missedWait("its end").Error()}, nil
	case errors.Is(err, ErrFatal):
		wf.turn.Ending, wf.turn.Error = "failed", err.Error()
	case err != nil:
		wf.turn.Ending, wf.turn.Error = "cancelled", err.Error()
	default:
		wf.turn.Ending, wf.turn.Value = "completed", result
	}
	return Outcome{Kind: "ack", Turn: &wf.turn}, nil
}

func (wf *Workflow) step(ctx context.Context, name string, call stepCall) (json.RawMessage, error) {
	recorded, err := wf.begin(name, "step")
	if err != nil {
		return nil, err
	}
	if recorded != nil {
		return recorded.Value, nil
	}

	// An earlier attempt may have finished the step, and crashed before its turn was committed.
	earlier, _, err := wf.attempt.findStep(ctx, name)
	result := earlier.Result
	switch {
	case err != nil || earlier.State == "succeeded":
	case earlier.State == "cancelled" || wf.isCancelling():
		if err = wf.attempt.cancelStep(ctx, name); err == ErrCancelled {
			return nil, wf.raiseCancellation(object{"name": name, "kind": "step"})
		}
	default:
		result, err = wf.attempt.callStep(ctx, name, wf.activation.KeyPrefix, call)
	}
	if err != nil {
		// Failures are not recorded, so a function that carried on might replay differently.
		return nil, wf.stopWith(err)
	}
	wf.turn.Records = append(wf.turn.Records, object{"name": name, "kind": "step"})
	return result, nil
}

// receive resolves a receive that has no record. A signal beats the timeout, and both beat a cancellation.
func (wf *Workflow) receive(ctx context.Context, name, eventType string, timeout time.Duration) (*record, error) {
	wait := newWait(name, "receive", timeout)
	wait["types"] = []string{eventType}
	idx, err := wf.findSignal(ctx, eventType)
	switch {
	case err != nil:
		return nil, wf.stopWith(err)
	case idx >= 0 && wf.nSignals == signalsPerTurnMax:
		wait["ready"] = true
		return nil, wf.suspend(wait)
	case idx >= 0:
		signal := wf.activation.Signals[idx]
		wf.activation.Signals = slices.Delete(wf.activation.Signals, idx, idx+1)
		wf.nSignals++
		wf.turn.Records = append(wf.turn.Records, object{"name": name, "kind": "receive", "signal": signal.Place})
		return &record{State: "succeeded", Type: signal.Type, Value: signal.Data}, nil
	case wf.activation.Wait.Name == name && wf.activation.Wait.TimedOut:
		wf.turn.Records = append(wf.turn.Records, object{"name": name, "kind": "receive", "timed_out": true})
		return &record{State: "timed_out"}, nil
	}
	return nil, wf.cancelOrSuspend(wait)
}

// findSignal returns the index of the oldest match, or -1. It reads pages only while none matches.
func (wf *Workflow) findSignal(ctx context.Context, eventType string) (int, error) {
	matches := func(signal bufferedSignal) bool { return signal.Type == eventType }
	for {
		idx := slices.IndexFunc(wf.activation.Signals, matches)
		if idx >= 0 || wf.activation.NextSignals == "" {
			return idx, nil
		}
		page, err := wf.readPage(ctx, wf.activation.NextSignals)
		if err != nil {
			return -1, err
		}
		wf.activation.Signals = append(wf.activation.Signals, page.Signals...)
		wf.activation.NextSignals = page.Next
	}
}

func (wf *Workflow) readPage(ctx context.Context, place string) (activationPage, error) {
	var page activationPage
	err := wf.attempt.post(ctx, "activation", object{"token": wf.attempt.Token, "page": place}, &page)
	return page, err
}

// begin claims an operation's name, and returns its record, or nil if it is unfinished.
func (wf *Workflow) begin(name, kind string) (*record, error) {
	if wf.stop != nil {
		return nil, wf.stop
	}
	if wf.usedNames[name] {
		return nil, wf.mistake("the name %q is used twice; add a loop counter to it", name)
	}
	wf.usedNames[name] = true
	if open := wf.activation.Wait; open.Name == name && open.Kind == kind {
		wf.hasReachedWait = true
	}

	recorded, ok := wf.records[name]
	switch {
	case !ok:
		return nil, nil
	case recorded.Kind != kind:
		return nil, wf.mistake("%q was a %s, but is now a %s; rename it", name, recorded.Kind, kind)
	case recorded.State == "cancelled":
		return nil, ErrCancelled
	case recorded.State == "failed":
		return nil, wf.mistake("%q has failed, which this worker cannot replay", name)
	}
	return &recorded, nil
}

func (wf *Workflow) beginWait(name, kind string) (*record, error) {
	recorded, err := wf.begin(name, kind)
	if recorded == nil && err == nil && !wf.hasReachedWait {
		return nil, wf.missedWait(fmt.Sprintf("the new %s %q", kind, name))
	}
	return recorded, err
}

func newWait(name, kind string, timeout time.Duration) object {
	return object{"name": name, "kind": kind, "timeout_ms": max(timeout, 0).Milliseconds()}
}

// isCancelling reports whether the next unfinished operation must fail. Only one does, so a compensation can follow.
func (wf *Workflow) isCancelling() bool {
	return wf.activation.Cancelling && wf.hasReachedWait && !wf.turn.CancellationRaised
}

func (wf *Workflow) cancelOrSuspend(wait object) error {
	if wf.isCancelling() {
		return wf.raiseCancellation(object{"name": wait["name"], "kind": wait["kind"], "cancelled": true})
	}
	return wf.suspend(wait)
}

func (wf *Workflow) raiseCancellation(newRecord object) error {
	wf.turn.Records = append(wf.turn.Records, newRecord)
	wf.turn.CancellationRaised = true
	return ErrCancelled
}

func (wf *Workflow) suspend(wait object) error {
	wf.turn.Wait = wait
	return wf.stopWith(errSuspended)
}

func (wf *Workflow) missedWait(place string) error {
	open := wf.activation.Wait
	return wf.mistake("the function reached %s, but the run is waiting at the %s %q; restore that wait",
		place, open.Kind, open.Name)
}

func (wf *Workflow) mistake(format string, args ...any) error {
	return wf.stopWith(fmt.Errorf("%w: %s", errMistake, fmt.Sprintf(format, args...)))
}

func (wf *Workflow) stopWith(err error) error {
	wf.stop = err
	return err
}
