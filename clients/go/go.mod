module atoll

go 1.27
