// Package batchsize lets small tests cross the bounds that otherwise only a busy site reaches. Each batch and each page
// states two sizes, and the build tag "tinybatches" chooses the second:
//
//	const maxPage = 5000*batchsize.Normal + 7*batchsize.Tiny
//
// This is only for sizes that divide work into pieces, and so must not change a result. A capacity has one size.
// Do not run a tiny build in production: it cannot keep up with many connections.
package batchsize

// Tag is the build tag that chooses the tiny sizes.
const Tag = "tinybatches"

// Normal is 1 without the build tag, and 0 with it. Unlike a function's result, a product with it can be the length of
// an array.
const Normal = 1 - Tiny
