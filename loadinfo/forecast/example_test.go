package forecast_test

import (
	"context"
	"fmt"
	"log"
	"math"
	"time"

	"github.com/carom-dpr/carom/loadinfo/forecast"
)

// Ten days of a load that peaks at noon predict the next day.
func Example() {
	const hours = 10 * 24
	start := time.Date(2025, time.March, 3, 0, 0, 0, 0, time.UTC)
	at := func(hour int) time.Time { return start.Add(time.Duration(hour) * time.Hour) }
	series, err := forecast.NewSeries(start, time.Hour, hours)
	if err != nil {
		log.Fatal(err)
	}
	for hour := range hours {
		if err := series.Add(at(hour), 300-200*math.Cos(2*math.Pi*float64(hour)/24)); err != nil {
			log.Fatal(err)
		}
	}
	model, err := forecast.Learn(context.Background(), series)
	if err != nil {
		log.Fatal(err)
	}
	f, err := model.Fit(series)
	if err != nil {
		log.Fatal(err)
	}
	for _, t := range []time.Time{at(hours + 12), at(hours + 24)} {
		fmt.Printf("%s: about %.0f\n", t.Format("15:04"), 50*math.Round(f.At(t).Median/50))
	}
	// Output:
	// 12:00: about 500
	// 00:00: about 100
}
