// Three real nodes linked through TCP relays, two service instances, and the faults that hit them.

package main

import (
	"encoding/json"
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	nNodes = 3
	// Long enough for an election, and for writes under the new leader.
	faultDuration = 4 * time.Second
)

type process struct {
	args, env []string
	log       *os.File
	cmd       *exec.Cmd
}

func startProcess(log string, env []string, args ...string) *process {
	p := &process{args: args, env: append(os.Environ(), env...), log: must(os.Create(log))}
	p.start()
	return p
}

func (p *process) start() {
	p.cmd = exec.Command(p.args[0], p.args[1:]...)
	p.cmd.Env = p.env
	p.cmd.Stdout = p.log
	p.cmd.Stderr = p.log
	// No child outlives a panic.
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(p.cmd.Start())
}

func signal(processes []*process, number syscall.Signal) {
	for _, p := range processes {
		check(p.cmd.Process.Signal(number))
	}
}

func kill(processes ...*process) {
	signal(processes, syscall.SIGKILL)
	for _, p := range processes {
		if must(p.cmd.Process.Wait()).Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
			panic("a process exited by itself; see " + p.log.Name())
		}
	}
}

func crash(processes ...*process) {
	kill(processes...)
	time.Sleep(faultDuration / 2)
	for _, p := range processes {
		p.start()
	}
}

func pause(processes ...*process) {
	signal(processes, syscall.SIGSTOP)
	time.Sleep(faultDuration)
	signal(processes, syscall.SIGCONT)
}

type cluster struct {
	urls             []string
	nodes, instances []*process
	// Whether the relays hold back what a node sends, and what it receives.
	isMute, isDeaf [nNodes]atomic.Bool
}

func startCluster(binary, dir string) *cluster {
	tidings := func(args ...string) []byte {
		cmd := exec.Command(binary, append(args, "--quiet", "--dir", dir)...)
		cmd.Stderr = os.Stderr
		return must(cmd.Output())
	}
	// The launcher only creates the certificates and settings.
	tidings("up", "--nodes", strconv.Itoa(nNodes), "--port", "0")
	listing := tidings("ps", "--output", "json")
	tidings("down")
	var nodes []struct{ Node, URL string }
	check(json.Unmarshal(listing, &nodes))

	c := &cluster{}
	for i, node := range nodes {
		c.urls = append(c.urls, node.URL)
		// A node dials the nodes with smaller IDs.
		var proxies []string
		for peer := range i {
			proxies = append(proxies, nodes[peer].Node+"="+c.relay(i, peer))
		}
		env := []string{
			"TIDINGS_CONFIG=" + filepath.Join(dir, node.Node, "node.toml"),
			"TIDINGS_CLUSTER__PROXIES=" + strings.Join(proxies, ","),
		}
		c.nodes = append(c.nodes, startProcess(filepath.Join(dir, node.Node+".log"), env, binary, "serve"))
	}
	for i := range 2 {
		env := []string{"TIDINGS_CLIENT__SERVER=" + strings.Join(slices.Concat(c.urls[i:], c.urls[:i]), ",")}
		log := filepath.Join(dir, fmt.Sprintf("instance-%d.log", i))
		c.instances = append(c.instances, startProcess(log, env, "python3", "registers.py"))
	}
	return c
}

// relay returns the address at which one node reaches another.
func (c *cluster) relay(from, to int) string {
	// The launcher puts a node's cluster port right after its HTTP port.
	port := must(strconv.Atoi(must(url.Parse(c.urls[to])).Port())) + 1
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go func() {
		for {
			dialer := must(listener.Accept())
			target, err := net.Dial("tcp", fmt.Sprintf("127.0.0.1:%d", port))
			if err != nil {
				dialer.Close()
				continue
			}
			go c.forward(dialer, target, from, to)
			go c.forward(target, dialer, to, from)
		}
	}()
	return listener.Addr().String()
}

func (c *cluster) forward(source, sink net.Conn, from, to int) {
	defer sink.Close()
	buffer := make([]byte, 64<<10)
	for {
		n, readErr := source.Read(buffer)
		for c.isMute[from].Load() || c.isDeaf[to].Load() {
			time.Sleep(10 * time.Millisecond)
		}
		if _, err := sink.Write(buffer[:n]); err != nil || readErr != nil {
			return
		}
	}
}

func cut(directions ...*atomic.Bool) {
	for _, isCut := range directions {
		isCut.Store(true)
		defer isCut.Store(false)
	}
	time.Sleep(faultDuration)
}

func (c *cluster) leader() (index int) {
	waitFor("a leader", func() bool {
		index = slices.IndexFunc(c.urls, func(url string) bool {
			var status struct{ Role string }
			call("GET", url+"/v1/status", writeTimeout, nil, &status)
			return status.Role == "leader"
		})
		return index >= 0
	})
	return index
}

type fault struct {
	name   string
	inject func(leader int)
}

func (c *cluster) faults() []fault {
	isolate := func(node int) { cut(&c.isMute[node], &c.isDeaf[node]) }
	return []fault{
		{"kill the leader", func(leader int) { crash(c.nodes[leader]) }},
		{"pause the leader", func(leader int) { pause(c.nodes[leader]) }},
		{"isolate the leader", isolate},
		{"isolate a follower", func(leader int) { isolate((leader + 1) % nNodes) }},
		{"cut traffic from the leader", func(leader int) { cut(&c.isMute[leader]) }},
		{"cut traffic to the leader", func(leader int) { cut(&c.isDeaf[leader]) }},
		{"kill an instance", func(int) { crash(c.instances[0]) }},
		{"pause an instance", func(int) { pause(c.instances[1]) }},
		{"kill all nodes", func(int) { crash(c.nodes...) }},
	}
}
