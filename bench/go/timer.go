package main

import (
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// preciseTimer waits on a timerfd, because time.Sleep may be a millisecond late, which is as long as the shortest delay.
type preciseTimer struct {
	descriptor int
	*os.File
}

func newPreciseTimer() preciseTimer {
	descriptor, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK)
	check(err)
	return preciseTimer{descriptor, os.NewFile(uintptr(descriptor), "timer")}
}

func (timer preciseTimer) waitUntil(due time.Time) {
	if left := time.Until(due); left > 0 {
		check(unix.TimerfdSettime(timer.descriptor, 0, &unix.ItimerSpec{Value: unix.NsecToTimespec(int64(left))}, nil))
		_, err := timer.Read(make([]byte, 8))
		check(err)
	}
}
