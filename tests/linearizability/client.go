// Clients that send random operations to one node over HTTP, and record what they see.

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/anishathalye/porcupine"
)

const (
	statePath  = "/v1/services/registers/state"
	eventsPath = "/v1/topics/changes/events"
	// Short, so that a paused node wakes up to fresh reads. A read that times out is dropped.
	readTimeout  = time.Second
	writeTimeout = 5 * time.Second
	// Fresh keys keep each key's history short enough to search.
	keyLifetime = 30 * time.Second
	nKeys       = 3
)

type outcome int

const (
	done outcome = iota
	// A rejected write is left out of the history, so reading its value is a violation.
	rejected
	unknown
)

type object = map[string]any

type register struct{ Value int64 }

var (
	began     = time.Now()
	lastValue atomic.Int64
)

func now() int64 { return int64(time.Since(began)) }

type client struct {
	id      int
	url     string
	history history
}

// call returns the HTTP status, or 0 if the response was lost. It decodes only a 200 response.
func call(method, url string, timeout time.Duration, body, result any) int {
	var data []byte
	if body != nil {
		data = must(json.Marshal(body))
	}
	request := must(http.NewRequest(method, url, bytes.NewReader(data)))
	request.Header.Set("content-type", "application/json")
	response, err := (&http.Client{Timeout: timeout}).Do(request)
	if errors.Is(err, syscall.ECONNREFUSED) {
		return http.StatusServiceUnavailable
	}
	if err != nil {
		return 0
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusOK && json.NewDecoder(response.Body).Decode(result) != nil {
		return 0
	}
	return response.StatusCode
}

func (c *client) run(ctx context.Context, choices []kind) {
	lastSeen := map[string]int64{}
	for ctx.Err() == nil {
		key := fmt.Sprintf("k%d-%d", time.Since(began)/keyLifetime, rand.N(nKeys))
		in := input{key, choices[rand.N(len(choices))], lastSeen[key], lastValue.Add(1)}
		if seen, result := c.record(in); result == done {
			_, next := step(seen, in, seen)
			lastSeen[key] = next.State
		}
		time.Sleep(rand.N(60 * time.Millisecond))
	}
}

func (c *client) record(in input) (pair, outcome) {
	start := now()
	seen, result := c.send(in)
	op := porcupine.Operation{ClientId: c.id, Input: in, Call: start, Output: seen, Return: now()}
	if result == unknown {
		op.Return = never
	}
	if result != rejected {
		c.history = append(c.history, op)
	}
	return seen, result
}

func (c *client) send(in input) (pair, outcome) {
	switch in.Kind {
	case read, write, compareAndSet:
		return c.ask(in)
	case putState:
		return pair{}, c.put(in)
	default:
		seen, status := c.get(in)
		if status != http.StatusOK {
			return pair{}, rejected
		}
		return seen, done
	}
}

func event(in input) object {
	return object{"id": fmt.Sprint(in.Value), "type": "change.v1", "key": in.Key, "data": in}
}

// ask retries with the same event ID until the reply arrives, as one long operation.
func (c *client) ask(in input) (pair, outcome) {
	url := c.url + eventsPath + "?reply_from=registers&wait_ms=3000"
	deadline := time.Now().Add(patience)
	for attempt := 0; ; attempt++ {
		var answer struct {
			Outcome string
			Reply   pair
		}
		status := call("POST", url, writeTimeout, event(in), &answer)
		if status == http.StatusOK && answer.Outcome == "replied" {
			return answer.Reply, done
		}
		if status == http.StatusServiceUnavailable && attempt == 0 {
			return pair{}, rejected
		}
		if time.Now().After(deadline) {
			panic(fmt.Sprintf("no reply to %+v: status %d, outcome %q", in, status, answer.Outcome))
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func (c *client) put(in input) outcome {
	body := object{"state": object{"value": in.Value}}
	switch call("PUT", c.url+statePath+"?key="+in.Key, writeTimeout, body, &object{}) {
	case http.StatusOK:
		return done
	case http.StatusServiceUnavailable:
		return rejected
	default:
		return unknown
	}
}

func (c *client) get(in input) (seen pair, status int) {
	url := c.url + statePath
	switch in.Kind {
	case getState:
		var row struct{ State register }
		status = call("GET", url+"?key="+in.Key, readTimeout, nil, &row)
		if status == http.StatusNotFound {
			return pair{}, http.StatusOK
		}
		seen.State = row.State.Value
	case listKeys:
		var page struct{ Keys []struct{ State register } }
		status = call("GET", url+"/keys?prefix="+in.Key, readTimeout, nil, &page)
		if len(page.Keys) > 0 {
			seen.State = page.Keys[0].State.Value
		}
	case getEntry:
		var page struct {
			State   struct{ Value register }
			Entries []struct{ Value register }
		}
		body := object{"key": in.Key, "map": "entries", "with_state": true}
		status = call("POST", url+"/entries", readTimeout, body, &page)
		seen.State = page.State.Value.Value
		if len(page.Entries) > 0 {
			seen.Entry = page.Entries[0].Value.Value
		}
	}
	return seen, status
}
