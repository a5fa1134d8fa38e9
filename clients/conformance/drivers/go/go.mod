module driver

go 1.27

require atoll v0.0.0

replace atoll => ../../../go
