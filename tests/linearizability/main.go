// Checks with Porcupine that requests and state reads are linearizable under faults.
//
//	source .ci/checks.sh && go run -C tests/linearizability . "$PWD/target/release/tidings"
//
// Two controls must be illegal in every run, which shows that the check can fail.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"
)

const (
	patience = 3 * time.Minute
	// A run with fewer finished operations of some kind proves too little.
	operationsPerKindMin = 50
)

func main() {
	nRounds := flag.Int("rounds", 3, "how often to inject each fault")
	flag.Parse()
	if flag.NArg() != 1 {
		log.Fatal("usage: linearizability [-rounds N] BINARY")
	}
	dir := must(os.MkdirTemp("", "tidings-linearizability-"))
	fmt.Println("a failed run leaves its data and logs in", dir)
	c := startCluster(flag.Arg(0), dir)
	waitUntilServing(c)
	recorded := withoutUnseenWrites(recordUnderFaults(c, *nRounds))
	kill(c.instances...)
	published := recordPublishAsWrite(c.urls[0])
	kill(c.nodes...)

	expect(porcupine.Ok, "recorded history", recorded, dir)
	expectEveryKind(recorded)
	expect(porcupine.Illegal, "control, a publish counted as a write", published, dir)
	expect(porcupine.Illegal, "control, one read made stale", withStaleRead(recorded), dir)
	check(os.RemoveAll(dir))
}

func waitUntilServing(c *cluster) {
	for _, url := range c.urls {
		probe := client{url: url}
		waitFor("a reply through "+url, func() bool {
			_, result := probe.ask(input{Key: "probe", Kind: read, Value: lastValue.Add(1)})
			return result == done
		})
	}
}

func recordUnderFaults(c *cluster, nRounds int) (all history) {
	ctx, stop := context.WithCancel(context.Background())
	var clients []*client
	var running sync.WaitGroup
	for _, url := range c.urls {
		// Requests block during a fault, so each node also has clients that send none.
		for _, choices := range [][]kind{kinds, kinds, {putState, getState}, {getState, getEntry, listKeys}} {
			next := &client{id: len(clients), url: url}
			clients = append(clients, next)
			running.Add(1)
			go func() {
				defer running.Done()
				next.run(ctx, choices)
			}()
		}
	}
	faults := c.faults()
	for range nRounds {
		for _, i := range rand.Perm(len(faults)) {
			leader := c.leader()
			fmt.Printf("%4.0f s  n%d leads: %s\n", time.Since(began).Seconds(), leader+1, faults[i].name)
			faults[i].inject(leader)
			waitUntilServing(c)
			time.Sleep(2 * time.Second)
		}
	}
	stop()
	running.Wait()
	for _, client := range clients {
		all = append(all, client.history...)
	}
	return all
}

// recordPublishAsWrite treats a stored event as handled. No instance runs, so the next read misses it.
func recordPublishAsWrite(url string) history {
	in := input{Key: "control", Kind: write, Value: lastValue.Add(1)}
	start := now()
	waitFor("a publish", func() bool {
		status := call("POST", url+eventsPath, writeTimeout, event(in), &object{})
		return status == http.StatusCreated || status == http.StatusOK
	})
	c := client{url: url, history: history{{Input: in, Call: start, Output: pair{}, Return: now()}}}
	waitFor("a read", func() bool {
		_, result := c.record(input{Key: in.Key, Kind: getState})
		return result == done
	})
	return c.history
}

func expect(expected porcupine.CheckResult, name string, ops history, dir string) {
	result, info := porcupine.CheckOperationsVerbose(model, ops, patience)
	fmt.Printf("%s: %d operations, %s\n", name, len(ops), result)
	if result != expected {
		page := filepath.Join(dir, "history.html")
		check(porcupine.VisualizePath(model, info, page))
		log.Fatalf("expected %s; see %s", expected, page)
	}
}

func expectEveryKind(ops history) {
	counts := map[kind]int{}
	for _, op := range ops {
		if op.Return != never {
			counts[op.Input.(input).Kind]++
		}
	}
	fmt.Println("finished operations:", counts)
	for _, kind := range kinds {
		if counts[kind] < operationsPerKindMin {
			log.Fatalf("only %d of the required %d %s operations finished", counts[kind], operationsPerKindMin, kind)
		}
	}
}

func waitFor(what string, isDone func() bool) {
	for deadline := time.Now().Add(patience); !isDone(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(deadline) {
			panic("timed out waiting for " + what)
		}
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
