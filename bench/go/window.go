package main

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const ticksPerSecond = 100 // of the CPU times in /proc, on every Linux

// measure runs `callers` loops of `operation`, and reports on the calls that end within task.Seconds, or that are still
// waiting then. The second result counts all calls, those of the warm-up included. With a rate, the callers take turns
// at even intervals, and a call is timed from when it was due, so that a stall shows in full.
func measure(task Task, callers int, operation func(caller int)) (Figures, int64) {
	var measuring, stopping atomic.Bool
	var total atomic.Int64
	var group sync.WaitGroup
	times := make([][]time.Duration, callers)
	start := time.Now()
	for caller := range callers {
		group.Go(func() {
			timer := newPreciseTimer()
			defer timer.Close()
			for turn := caller; !stopping.Load(); turn += callers {
				began := time.Now()
				if task.Rate > 0 {
					began = start.Add(duration(float64(turn) / task.Rate))
					timer.waitUntil(began)
				}
				operation(caller)
				total.Add(1)
				if measuring.Load() {
					times[caller] = append(times[caller], time.Since(began))
				}
			}
		})
	}
	sleep(task.WarmUp)
	meter := startMeter(task)
	measuring.Store(true)
	task.wait()
	stopping.Store(true)
	group.Wait()
	return meter(slices.Concat(times...)), total.Load()
}

// startMeter returns a function that computes the figures of the calls that were made since.
func startMeter(task Task) func(times []time.Duration) Figures {
	self := []int{os.Getpid()}
	began, members, own := time.Now(), cpuSeconds(task.Pids), cpuSeconds(self)
	return func(times []time.Duration) Figures {
		seconds, done := time.Since(began).Seconds(), float64(len(times))
		require(done > 0, "no call was answered")
		slices.Sort(times)
		milliseconds := func(share float64) float64 { return times[min(int(share*done), len(times)-1)].Seconds() * 1000 }
		return Figures{
			"rate":             done / seconds,
			"done":             done,
			"seconds":          seconds,
			"p50_ms":           milliseconds(0.5),
			"p99_ms":           milliseconds(0.99),
			"slowest_ms":       milliseconds(1),
			"cpu_us":           (cpuSeconds(task.Pids) - members) / done * 1e6,
			"generator_cpu_us": (cpuSeconds(self) - own) / done * 1e6,
		}
	}
}

// forEach calls `operation` for the numbers below `count`, from several goroutines.
func forEach(count, callers int, operation func(number int)) {
	var next atomic.Int64
	var group sync.WaitGroup
	for range callers {
		group.Go(func() {
			for number := int(next.Add(1)) - 1; number < count; number = int(next.Add(1)) - 1 {
				operation(number)
			}
		})
	}
	group.Wait()
}

// inBackground repeats `operation` until the returned function is called, which waits for the last repetition.
func inBackground(operation func()) (stop func()) {
	var stopping atomic.Bool
	var group sync.WaitGroup
	group.Go(func() {
		for !stopping.Load() {
			operation()
		}
	})
	return func() {
		stopping.Store(true)
		group.Wait()
	}
}

func (task Task) wait() {
	sleep(task.Seconds)
}

func sleep(seconds float64) {
	time.Sleep(duration(seconds))
}

func duration(seconds float64) time.Duration {
	return time.Duration(seconds * float64(time.Second))
}

func cpuSeconds(pids []int) float64 {
	ticks := 0
	for _, pid := range pids {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		check(err)
		fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
		for _, field := range fields[11:13] { // user and system time
			number, err := strconv.Atoi(field)
			check(err)
			ticks += number
		}
	}
	return float64(ticks) / ticksPerSecond
}
