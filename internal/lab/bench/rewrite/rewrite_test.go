package rewrite

import "testing"

func TestAllContestantsMakeTheSameBytes(t *testing.T) { Test(t) }
