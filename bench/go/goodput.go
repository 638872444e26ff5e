// Goodput is the rate of calls that succeed within their deadline. bench/storms.py runs these workloads.
package main

import (
	"context"
	"os"
	"runtime/debug"
	"sync"
	"time"
)

const overloadFactor = 5

// goodput makes a workload that finds the peak rate of a call, and then offers a multiple of that rate.
func goodput(method func(*greedy, context.Context, int) error) func(Task) Figures {
	return func(task Task) Figures {
		debug.SetGCPercent(800) // a generator that lacks CPU time sends calls whose deadlines have nearly passed
		g := newGreedy(task)
		bound := func(ctx context.Context, caller int) error { return method(g, ctx, caller) }
		ready()
		peak := g.peak(bound)
		require(peak > 0, "no call succeeded")

		self := []int{os.Getpid()}
		before := cpuSeconds(self)
		overloaded := g.rateDuring(func() { g.offer(overloadFactor*peak, bound) })
		return Figures{"peak": peak, "overloaded": overloaded, "generator_cores": (cpuSeconds(self) - before) / task.Seconds}
	}
}

func (g *greedy) rateDuring(load func()) float64 {
	began, before := time.Now(), g.succeeded.Load()
	load()
	return float64(g.succeeded.Load()-before) / time.Since(began).Seconds()
}

// peak raises the number of callers until their calls take a quarter of the deadline. More callers would only queue, and
// leave a backlog for the next measurement.
func (g *greedy) peak(method attempt) float64 {
	best := 0.0
	for callers := 12; ; callers *= 3 {
		end := time.Now().Add(duration(g.task.Seconds / 10))
		rate := g.rateDuring(func() {
			var group sync.WaitGroup
			for caller := range callers {
				group.Go(func() {
					for time.Now().Before(end) {
						g.try(method, caller, time.Now().Add(shortDeadline))
					}
				})
			}
			group.Wait()
		})
		best = max(best, rate)
		if float64(callers) > rate*shortDeadline.Seconds()/4 {
			return best
		}
	}
}

// offer starts calls at a fixed rate, whether or not the earlier ones have returned. It reuses idle goroutines, because
// a new one must first grow its stack.
func (g *greedy) offer(rate float64, method attempt) {
	began := time.Now()
	due := func(number int) time.Time { return began.Add(duration(float64(number) / rate)) }
	idle := make(chan int)
	defer close(idle)
	caller := func(number int) {
		for isOpen := true; isOpen; number, isOpen = <-idle {
			g.try(method, number, due(number).Add(shortDeadline))
		}
	}
	for number := range int(rate * g.task.Seconds) {
		time.Sleep(time.Until(due(number)))
		select {
		case idle <- number:
		default:
			go caller(number)
		}
	}
}
