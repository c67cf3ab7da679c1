package main

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"
)

// node answers requests whose path or body contains trigger with an error, and accepts all others.
func node(t *testing.T, outcomes chan<- string, trigger string, status int, problem string) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		if trigger != "" && strings.Contains(r.URL.Path+string(body), trigger) {
			http.Error(w, problem, status)
			return
		}
		var report struct{ Outcomes []Outcome }
		json.Unmarshal(body, &report)
		for _, outcome := range report.Outcomes {
			outcomes <- outcome.Kind
		}
		io.WriteString(w, "{}")
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func testWorker(handler Handler, servers ...string) *Worker {
	return NewWorker(&Client{servers: servers, http: http.DefaultClient}, "test", Plan{}, handler)
}

func expect(t *testing.T, values <-chan string, want string) {
	t.Helper()
	select {
	case got := <-values:
		if got != want {
			t.Fatalf("got %s, want %s", got, want)
		}
	case <-time.After(10 * time.Second):
		t.Fatalf("got nothing, want %s", want)
	}
}

func TestErrorResponses(t *testing.T) {
	handler := func(ctx context.Context, attempt *Attempt) (Outcome, error) {
		_, err := Step(ctx, attempt, "one", func(string) (int, error) { return 1, nil })
		return Outcome{Kind: "ack"}, err
	}
	for _, test := range []struct {
		name, trigger string
		status        int
		problem, want string
	}{
		{"proxy has no route", "/report", 404, "<html>", "ack"},
		{"proxy times out", "/report", 408, "", "ack"},
		{"proxy cannot fence", "/steps", 410, `{"code":410}`, "ack"},
		{"proxy limits the size", `"ack"`, 413, "<html>", "retry"},
		{"node times out", "/report", 408, `{"code":"T0206"}`, "ack"},
		{"step is fenced", "/steps", 410, `{"code":"T0312"}`, "release"},
		{"step quota is used up", "/steps", 507, `{"code":"T0351"}`, "no_capacity"},
		{"step is too large", "/steps", 413, `{"code":"T0352"}`, "unstorable"},
		{"ack is too large", `"ack"`, 413, `{"code":"T0205"}`, "unstorable"},
	} {
		t.Run(test.name, func(t *testing.T) {
			outcomes := make(chan string, 8)
			failing := node(t, outcomes, test.trigger, test.status, test.problem)
			healthy := node(t, outcomes, "", 0, "")
			testWorker(handler, failing, healthy).start(t.Context(), Event{Token: "A"})
			expect(t, outcomes, test.want)
		})
	}
}

func TestRedeliveryWaitsForTheInterruptedHandler(t *testing.T) {
	calls := make(chan string, 8)
	worker := testWorker(func(ctx context.Context, attempt *Attempt) (Outcome, error) {
		calls <- "start " + attempt.Token
		<-ctx.Done()
		time.Sleep(200 * time.Millisecond)
		calls <- "end " + attempt.Token
		return Outcome{}, ctx.Err()
	}, node(t, make(chan string, 8), "", 0, ""))

	worker.start(t.Context(), Event{Token: "A", Key: "ada"})
	expect(t, calls, "start A")
	worker.start(t.Context(), Event{Token: "B", Key: "ada"})
	expect(t, calls, "end A")
	expect(t, calls, "start B")
}
