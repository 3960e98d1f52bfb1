package claimlockgocron

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestFailoverAfterMissedTick(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q, starts := newQueue(time.Second), []int64{time.Now().UnixMilli() + 1}
		for tick, skip := range []bool{true, false} {
			time.Sleep(time.Minute)
			if q.enter("job"); q.match("job", starts...) != skip {
				t.Errorf("tick %d: want skip = %v", tick, skip)
			}
			q.leave("job")
			starts = append(starts, time.Now().UnixMilli()+5) // The other scheduler is slightly later.
		}
	})
}
