// Package browser tests the cluster's page and its console in Chromium.
//
// It is a module of its own. Otherwise its version of chromedp would be forced on every program that imports carom.
package browser
