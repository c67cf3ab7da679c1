package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"slices"
	"sync"
	"time"
)

const (
	leaseWait         = time.Second
	leaseDuration     = 10 * time.Second
	heartbeatInterval = time.Second
	handlerTimeout    = 5 * time.Minute
	drainTimeout      = 25 * time.Second
)

type object = map[string]any

// Plan declares a service to the cluster.
type Plan struct {
	Workers      int     `json:"workers"`
	StateVersion int     `json:"state_version,omitempty"`
	Handlers     []Route `json:"handlers"`
}

// Route selects the events that a service handles.
type Route struct {
	Topic       string `json:"topic"`
	Type        string `json:"type"`
	Cancellable bool   `json:"cancellable,omitempty"`
	Workflow    object `json:"workflow,omitempty"`
}

// Handler handles one event, and must return once ctx is done. An error retries the event.
type Handler func(ctx context.Context, attempt *Attempt) (Outcome, error)

// Worker leases a service's events, and runs each in a goroutine.
type Worker struct {
	client  *Client
	id      string
	service string
	plan    Plan
	handler Handler
	journal *journal

	mu sync.Mutex
	// An attempt stays here, under its token, until a node has answered its report.
	attempts map[string]*Attempt
}

// NewWorker creates a worker with a random client ID.
func NewWorker(client *Client, service string, plan Plan, handler Handler) *Worker {
	return &Worker{
		client:   client,
		id:       rand.Text(),
		service:  service,
		plan:     plan,
		handler:  handler,
		journal:  openJournal(service, plan),
		attempts: map[string]*Attempt{},
	}
}

// Run handles events until stop is done, and then lets running handlers finish.
func (w *Worker) Run(stop context.Context) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(stop))
	defer cancel()
	go func() {
		for sleep(ctx, heartbeatInterval) == nil {
			w.heartbeat(ctx)
		}
	}()

	sequence := 1
	for ; stop.Err() == nil; sequence++ {
		w.lease(ctx, sequence, 1)
	}

	deadline := time.Now().Add(drainTimeout)
	w.announce("draining")
	// Keep asking for zero events, so that another node can take over if this one fails.
	for ; len(w.held()) > 0 && time.Now().Before(deadline); sequence++ {
		w.lease(ctx, sequence, 0)
	}
	cancel()
	w.announce("stopped")
}

func (w *Worker) lease(ctx context.Context, sequence, maxEvents int) {
	host, _ := os.Hostname()
	request := object{
		"client": object{
			"id":               w.id,
			"program":          w.service,
			"host":             host,
			"pid":              os.Getpid(),
			"drain_timeout_ms": drainTimeout.Milliseconds(),
		},
		"plan":       w.plan,
		"sequence":   sequence,
		"holding":    slices.Collect(maps.Keys(w.held())),
		"max_events": maxEvents,
		"wait_ms":    leaseWait.Milliseconds(),
		"lease_ms":   leaseDuration.Milliseconds(),
	}
	var response struct {
		Events []Event  `json:"events"`
		Fenced []string `json:"fenced"`
	}
	sent := time.Now()
	if err := w.client.Post(ctx, w.path("lease"), request, &response); err != nil {
		slog.Warn("lease request failed", "error", err)
		time.Sleep(retryDelay)
		return
	}
	w.fence(response.Fenced)
	if time.Since(sent) >= leaseDuration {
		return // The process was frozen. The next request omits these events, which releases them.
	}
	for _, event := range response.Events {
		w.start(ctx, event)
	}
}

func (w *Worker) start(ctx context.Context, event Event) {
	handlerCtx, interrupt := context.WithCancelCause(ctx)
	attempt := &Attempt{Event: event, worker: w, started: time.Now(), interrupt: interrupt}
	attempt.returned = make(chan struct{})

	w.mu.Lock()
	defer w.mu.Unlock()
	var interrupted []*Attempt
	for _, older := range w.attempts {
		sameEvent := older.Topic == event.Topic && older.Offset == event.Offset
		if sameEvent || event.Key != "" && older.Key == event.Key {
			older.interrupt(ErrFenced)
			interrupted = append(interrupted, older)
		}
	}
	w.attempts[event.Token] = attempt

	go func() {
		defer interrupt(nil)
		for _, older := range interrupted {
			<-older.returned // Handlers for one key must never overlap.
		}
		call := w.journal.start(event)
		outcome := w.handle(handlerCtx, attempt)
		w.journal.end(call, event, outcome)
		close(attempt.returned)
		w.report(ctx, event.Token, outcome, true)
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.attempts, event.Token)
	}()
}

func (w *Worker) handle(ctx context.Context, attempt *Attempt) (outcome Outcome) {
	ctx, cancel := context.WithDeadline(ctx, attempt.started.Add(handlerTimeout))
	defer cancel()
	defer func() {
		if cause := recover(); cause != nil {
			outcome = Outcome{Kind: "retry", Error: fmt.Sprint("panic: ", cause)}
		}
	}()

	err := ctx.Err() // The attempt may have ended while it waited for an older handler.
	if err == nil {
		outcome, err = w.handler(ctx, attempt)
	}
	switch {
	case err == nil:
		return outcome
	case errors.Is(err, ErrFenced) || errors.Is(ctx.Err(), context.Canceled):
		slog.Warn("handler interrupted", "topic", attempt.Topic, "offset", attempt.Offset)
		return Outcome{Kind: "release"}
	case errors.Is(err, ErrCancelled):
		return Outcome{Kind: "dead_letter", Error: err.Error()}
	case ctx.Err() != nil:
		return Outcome{Kind: "timeout", Error: err.Error()}
	}
	return failure(err)
}

func failure(err error) Outcome {
	switch {
	case errors.Is(err, ErrNoCapacity):
		return Outcome{Kind: "no_capacity", Error: err.Error()}
	case errors.Is(err, ErrTooLarge):
		return Outcome{Kind: "unstorable", Error: err.Error()}
	}
	return Outcome{Kind: "retry", Error: err.Error()}
}

func (w *Worker) report(ctx context.Context, token string, outcome Outcome, mayReplace bool) {
	var response struct {
		Refused json.RawMessage `json:"refused"`
	}
	outcome.Token = token
	request := object{"outcomes": []Outcome{outcome}}
	err := w.client.PostUntilAnswered(ctx, w.path("report"), request, &response)
	if response.Refused != nil {
		slog.Error("ack refused", "detail", string(response.Refused))
	}
	if err == nil || errors.Is(err, ErrFenced) || ctx.Err() != nil {
		return
	}
	slog.Error("report failed", "error", err)
	if mayReplace {
		// Report a failure instead. Otherwise the event would be redelivered forever.
		w.report(ctx, token, failure(err), false)
	}
}

func (w *Worker) heartbeat(ctx context.Context) {
	held := w.held()
	if len(held) == 0 {
		return
	}
	running, overdue := []object{}, []Outcome{}
	for token, attempt := range held {
		running = append(running, object{"token": token, "for_ms": time.Since(attempt.started).Milliseconds()})
		if attempt.isOverdue() {
			// This frees a worker and alerts operators. The key still waits for the handler.
			overdue = append(overdue, Outcome{Token: token, Kind: "overdue"})
		}
	}
	request := object{"running": running, "outcomes": overdue}
	var response struct {
		Fenced    []string `json:"fenced"`
		Cancelled []string `json:"cancelled"`
	}
	switch err := w.client.Post(ctx, w.path("report"), request, &response); {
	case errors.Is(err, ErrFenced):
		w.fence(slices.Collect(maps.Keys(held)))
	case err != nil:
		slog.Warn("heartbeat failed", "error", err) // Handlers keep running until they are fenced.
	default:
		w.fence(slices.Concat(response.Fenced, response.Cancelled))
	}
}

func (w *Worker) fence(tokens []string) {
	held := w.held()
	for _, token := range tokens {
		if attempt, ok := held[token]; ok {
			attempt.interrupt(ErrFenced)
		}
	}
}

func (w *Worker) announce(state string) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	if err := w.client.PostUntilAnswered(ctx, "/v1/clients/"+w.id, object{"state": state}, nil); err != nil {
		slog.Warn("could not announce the shutdown", "error", err)
	}
}

func (w *Worker) held() map[string]*Attempt {
	w.mu.Lock()
	defer w.mu.Unlock()
	return maps.Clone(w.attempts)
}

func (w *Worker) path(route string) string {
	return "/v1/services/" + w.service + "/" + route
}
