package main

import (
	"cmp"
	"fmt"
	"log"
	"net"
	"os"
	"sync/atomic"
	_ "unsafe" // For go:linkname.
)

// Any other outcome retries the event.
var journalEndings = map[string]string{
	"ack":         "done",
	"skip":        "done",
	"dead_letter": "dead",
	"undecodable": "dead",
	"unstorable":  "dead",
	"release":     "void",
}

// journal reports each handler call to `tidings verify`. Outside that test, it does nothing.
type journal struct {
	service string
	socket  net.Conn
	calls   atomic.Uint64
}

func openJournal(service string, plan Plan) *journal {
	path := os.Getenv("TIDINGS_LOG__HANDLERS")
	if path == "" {
		return &journal{}
	}
	socket, err := net.Dial("unix", path)
	if err != nil {
		log.Fatal("cannot open the handler journal: ", err)
	}
	j := &journal{service: service, socket: socket}
	for _, route := range plan.Handlers {
		j.write("handler", service, route.Topic, route.Type)
	}
	return j
}

// start records that a handler is about to run, and returns the call's number.
func (j *journal) start(event Event) uint64 {
	call := j.calls.Add(1)
	j.write("start", nanotime()/1000, j.service, call, event.Topic, event.Offset, event.ID, event.Attempt, event.Fence)
	return call
}

func (j *journal) end(call uint64, event Event, outcome Outcome) {
	ending := cmp.Or(journalEndings[outcome.Kind], "again")
	j.write("end", nanotime()/1000, j.service, call, event.Topic, event.Offset, ending)
}

func (j *journal) write(words ...any) {
	if j.socket == nil {
		return
	}
	if _, err := fmt.Fprintln(j.socket, words...); err != nil {
		log.Fatal("cannot write the handler journal: ", err)
	}
}

// nanotime reads CLOCK_MONOTONIC, which all processes share. Package time exposes only differences.
//
//go:linkname nanotime runtime.nanotime
func nanotime() int64
