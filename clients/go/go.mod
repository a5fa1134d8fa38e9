module atoll

go 1.23
