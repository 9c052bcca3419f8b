// Package input has, below it, the handling of what users supply: files, settings and text.
package input
