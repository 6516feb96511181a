package main

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

type order struct {
	Do      string
	URL     string
	Key     string
	Clients int
	Tasks   int
	NewKeys bool   `json:"new_keys"`
	HoldNs  uint64 `json:"hold_ns"`
}

// Tasks that acquire, hold and release locks until they are stopped.
type load struct {
	order
	grants  atomic.Uint64
	stopped atomic.Bool
	running sync.WaitGroup
	samples [][][5]uint64
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func startLoad(connect maker, order order) *load {
	clients := make([]acquire, order.Clients)
	for number := range clients {
		client, err := connect(order.URL)
		check(err)
		release, err := client(fmt.Sprintf("%s-%d", order.Key, number))
		check(err)
		check(release())
		clients[number] = client
	}
	l := &load{order: order, samples: make([][][5]uint64, order.Clients*order.Tasks)}
	for task := range l.samples {
		l.running.Go(func() { l.work(task, clients[task%len(clients)]) })
	}
	return l
}

func (l *load) work(task int, acquire acquire) {
	for !l.stopped.Load() {
		key := l.Key
		if l.NewKeys {
			key = fmt.Sprintf("%s/order/%016x", key, rand.Uint64())
		}
		requested := now()
		release, err := acquire(key)
		check(err)
		acquired := now()
		l.grants.Add(1)
		l.holdUntil(acquired + l.HoldNs)
		releaseStarted := now()
		check(release())
		l.samples[task] = append(l.samples[task], [5]uint64{uint64(task), requested, acquired, releaseStarted, now()})
	}
}

func (l *load) holdUntil(end uint64) {
	for at := now(); at < end && !l.stopped.Load(); at = now() {
		pause := min(time.Duration(end-at), time.Second)
		if l.NewKeys {
			time.Sleep(pause)
			continue
		}
		// The timers of an idle Go process are up to a millisecond late.
		exact := unix.NsecToTimespec(pause.Nanoseconds())
		if err := unix.Nanosleep(&exact, nil); err != unix.EINTR {
			check(err)
		}
	}
}

func (l *load) stop() [][5]uint64 {
	l.stopped.Store(true)
	l.running.Wait()
	for _, client := range opened {
		check(client.Close())
	}
	opened = nil
	return slices.Concat(l.samples...)
}

func serveLoads(connect maker) {
	input := json.NewDecoder(os.Stdin)
	output := json.NewEncoder(os.Stdout)
	var current *load
	for {
		var order order
		err := input.Decode(&order)
		if err == io.EOF {
			return
		}
		check(err)
		switch order.Do {
		case "start":
			current = startLoad(connect, order)
			check(output.Encode(nil))
		case "count":
			check(output.Encode(current.grants.Load()))
		case "stop":
			check(output.Encode(current.stop()))
		default:
			log.Fatalf("unknown request %q", order.Do)
		}
	}
}
