# Tests two paired sites. East has three nodes, the running VM db, and the host command `nothing`.
# tests/cluster/tests/as_code sets that up, and gives the manual's example.
param([Parameter(Mandatory)] [string] $Example)
. "$PSScriptRoot/Common.ps1"
$east, $west = $env:SITES | ConvertFrom-Json -AsHashtable

Test-Case "the manual's example moves the VM" {
    . $Example
    Assert-Equal (Get-BwVM db).State running
    Assert-Equal (Get-BwRecoveryPlan).Tiers.VMs db
    Get-BwRecoveryPlan | Remove-BwRecoveryPlan
    Assert-Equal @(Get-BwRecoveryPlan).Count 0
}

Test-Case 'a replication is changed, tested, failed over and removed' {
    Get-BwReplication | Suspend-BwVMReplication
    Assert-Equal (Get-BwReplication db).Paused True
    Get-BwVM db | Resume-BwVMReplication
    Set-BwVMReplication db -RecoveryHistory '02:00:00' -RequireBackups $false
    Assert-Equal (Get-BwReplication db).Settings.RequireBackups False
    Set-BwVMReplication db -ReplicationFrequencySec 9 -WhatIf
    Assert-Equal (Get-BwReplication db).Settings.ForEach({ $_.JournalS, $_.RpoMs }) '7200 5000'
    while ((Get-BwReplication db).State -ne 'replicating') { Start-Sleep 1 }
    Connect-Bellwether @east
    Start-BwVMFailover db -AsTest -RecoveryPoint (Get-BwRecoveryPoint db)[0].Number -Confirm:$false | Stop-BwVMFailover
    Connect-Bellwether @west
    Stop-BwVM db -TurnOff
    Connect-Bellwether @east
    Assert-Equal (Start-BwVMFailover db -Unplanned -Confirm:$false).Mode failover
    if ((Get-BwVM db).Desired -ne 'running') { Start-BwVM db }
    while ((Get-BwReplication db).State -ne 'replicating') { Start-Sleep 1 }
    Connect-Bellwether @west
    Get-BwRecoveryPoint db | Where-Object Kind -eq unreplicated | Remove-BwRecoveryPoint db -Confirm:$false
    Connect-Bellwether @east
    Remove-BwVMReplication db -Confirm:$false
    while (Get-BwReplication) { Start-Sleep 1 }
    Assert-Failure not_found { Get-BwVMProtection nobody }
}

Test-Case 'the cluster is maintained' {
    Suspend-BwFailover -Duration '00:10:00'
    Assert-Equal (Get-BwCluster).FailoverSuspensions.Count 1
    Resume-BwFailover
    Assert-Equal (Get-BwCluster).FailoverSuspensions.Count 0
    Assert-Equal (Invoke-BwCauRun -Command nothing -Node (Get-BwVM db).Node -NoWait -Confirm:$false | Wait-BwTask).Outcome done
    Stop-BwCluster -Confirm:$false
    Assert-Equal (Get-BwVM db).State saved
    Start-BwCluster
    Protect-BwVM db
    while ((Get-BwVMProtection db).Standby.State -ne 'ready') { Start-Sleep 1 }
    Unprotect-BwVM db
    Assert-Equal (Get-BwVM db).FaultTolerance off
}
exit $script:failed
