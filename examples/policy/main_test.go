package main

func Example() {
	main()
	// Output:
	// A custom policy fills each host with 20 connections before it uses the next. These are the connections of four hosts during a day.
	// hour     a    b    c    d
	// 06:00    5    0    0    0
	// 08:00   15    0    0    0
	// 10:00   20   20    0    0
	// 12:00   20   20   20   10
	// 14:00   23   27   25   25
	// 16:00   16   16   13   15
	// 18:00    8    8    3    6
	// 20:00    1    1    2    1
}
