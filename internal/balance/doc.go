// Package balance has, below it, the arithmetic of placement that the policies share with the engine and the datapaths.
package balance
