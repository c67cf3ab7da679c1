package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// Longer than a lease request waits, but short enough to leave a hung node before leases expire.
	requestTimeout = 4 * time.Second
	retryDelay     = 250 * time.Millisecond
)

var (
	// ErrFenced means that the attempt no longer counts: its event may be running elsewhere.
	ErrFenced = errors.New("the attempt is fenced")
	// ErrUnavailable means that the request can be repeated.
	ErrUnavailable = errors.New("the node is unavailable")
	// ErrRejected means that repeating the request would not help.
	ErrRejected = errors.New("the request was rejected")
	// ErrNoCapacity means that the service has used up its step quota.
	ErrNoCapacity = errors.New("no capacity")
	// ErrTooLarge means that a step or an outcome exceeds a size limit.
	ErrTooLarge = errors.New("too large")
)

// Client sends JSON requests to one node, and fails over to the next.
type Client struct {
	servers   []string
	secret    string
	http      *http.Client
	failovers atomic.Uint64
}

// ClientFromEnv reads the variables that `tidings up` sets.
func ClientFromEnv() *Client {
	servers := cmp.Or(os.Getenv("TIDINGS_CLIENT__SERVER"), "http://127.0.0.1:7270")
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.MaxIdleConnsPerHost = transport.MaxIdleConns
	return &Client{
		servers: strings.Split(servers, ","),
		secret:  os.Getenv("TIDINGS_CLIENT__TOKEN"),
		http:    &http.Client{Transport: transport, Timeout: requestTimeout},
	}
}

// Post sends a request once, and decodes the response into result unless that is nil.
func (c *Client) Post(ctx context.Context, path string, body, result any) error {
	failovers := c.failovers.Load()
	server := c.servers[failovers%uint64(len(c.servers))]
	err := c.send(ctx, strings.TrimSuffix(server, "/")+path, body, result)
	if errors.Is(err, ErrUnavailable) && ctx.Err() == nil {
		// Concurrent failures at one node cause only one failover.
		c.failovers.CompareAndSwap(failovers, failovers+1)
	}
	return err
}

// PostUntilAnswered repeats a request until a node accepts or rejects it, or ctx is done.
func (c *Client) PostUntilAnswered(ctx context.Context, path string, body, result any) error {
	for {
		if err := c.Post(ctx, path, body, result); !errors.Is(err, ErrUnavailable) {
			return err
		}
		if err := sleep(ctx, retryDelay); err != nil {
			return err
		}
	}
}

func (c *Client) send(ctx context.Context, url string, body, result any) error {
	encoded, err := json.Marshal(body)
	if err != nil {
		return err
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(encoded))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	if c.secret != "" {
		request.Header.Set("Authorization", "Bearer "+c.secret)
	}
	response, err := c.http.Do(request)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrUnavailable, err)
	}
	defer response.Body.Close()

	text, err := io.ReadAll(response.Body)
	switch {
	case err != nil:
		return fmt.Errorf("%w: %w", ErrUnavailable, err)
	case response.StatusCode >= 300:
		return fmt.Errorf("%w: %s: %s", classify(response.StatusCode, text), response.Status, text)
	case result == nil:
		return nil
	}
	return json.Unmarshal(text, result)
}

func classify(status int, body []byte) error {
	var problem struct {
		Code string `json:"code"`
	}
	// An error without a problem code comes from a proxy, so another node may still be reachable.
	fromNode := json.Unmarshal(body, &problem) == nil && problem.Code != ""
	switch {
	case fromNode && status == 410:
		return ErrFenced
	case fromNode && status == 413:
		return ErrTooLarge
	case fromNode && status == 507:
		return ErrNoCapacity
	case status == 400 || status == 413 || status == 422:
		return ErrRejected
	case !fromNode || status == 408 || status == 429 || status >= 500:
		return ErrUnavailable
	}
	return ErrRejected
}

func sleep(ctx context.Context, duration time.Duration) error {
	select {
	case <-time.After(duration):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
